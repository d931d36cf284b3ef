package main

import (
	"context"
	"fmt"
	"os"

	"github.com/twmb/franz-go/pkg/sr"
)

func must(err error) {
	if err != nil {
		fmt.Println("FAILED", err)
		os.Exit(1)
	}
}

func main() {
	ctx := context.Background()
	c, err := sr.NewClient(sr.URLs(os.Args[1]))
	must(err)
	s := sr.Schema{Schema: `{"type":"record","name":"G","fields":[{"name":"a","type":"int"}]}`}
	ss, err := c.CreateSchema(ctx, "go-value", s)
	must(err)
	fmt.Println(ss.ID, ss.Version, ss.Subject)
	l, err := c.LookupSchema(ctx, "go-value", s)
	must(err)
	fmt.Println(l.ID, l.Version)
	p := sr.Schema{Type: sr.TypeProtobuf, Schema: `syntax = "proto3"; message G { int32 a = 1; }`}
	ps, err := c.CreateSchema(ctx, "gop-value", p)
	must(err)
	b, err := c.SchemaByID(ctx, ps.ID)
	must(err)
	fmt.Println(b.Type, b.Schema)
	r, err := c.CheckCompatibility(ctx, "go-value", -1, sr.Schema{Schema: `"int"`})
	must(err)
	fmt.Println(r.Is, r.Messages)
	subs, err := c.Subjects(ctx)
	must(err)
	fmt.Println(subs)
	for _, x := range c.SetCompatibility(ctx, sr.SetCompatibility{Level: sr.CompatFull}, "go-value") {
		must(x.Err)
	}
	for _, x := range c.Compatibility(ctx, "go-value") {
		must(x.Err)
		fmt.Println(x.Level)
	}
	_, err = c.DeleteSubject(ctx, "go-value", sr.SoftDelete)
	must(err)
	_, err = c.DeleteSubject(ctx, "go-value", sr.HardDelete)
	must(err)
	_, err = c.SchemaByVersion(ctx, "go-value", 1)
	fmt.Println(err)
	all, err := c.AllSchemas(ctx)
	must(err)
	fmt.Println(len(all))
	types, err := c.SupportedTypes(ctx)
	must(err)
	fmt.Println(types)
}
