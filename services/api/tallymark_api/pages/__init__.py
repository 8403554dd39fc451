"""Static content: the OpenAPI document, the page `/docs`, and the files of the screens."""
