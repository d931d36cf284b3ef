"""The web console, rendered by the broker itself.

Start here: `app` has the routes, and one module per page builds that page's data. For a search,
`query` parses the text, `predicates` compiles a predicate, and `search` scans the records that
`partition_reader` fetches. `render` turns their bytes into markup, and `export` into files.
`forms` takes each of the `actions` through preview and confirmation.
"""
