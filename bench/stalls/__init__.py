"""The longest step of a large broker's event loop, for each request, page and job."""
