"""What every route handler works with: the request, its body, cursors, caches and large responses."""
