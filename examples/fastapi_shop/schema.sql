create table orders (
    id bigint primary key,
    charged boolean not null default false,
    mailed boolean not null default false
);

create table outbox (
    id bigint generated always as identity primary key,
    aggregatetype text not null,
    aggregateid text not null,
    payload text not null,
    created_at timestamptz not null default now()
);
