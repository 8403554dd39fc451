"""Generates the types of the Go and JavaScript clients from the OpenAPI document.

`released` lists the documents that the clients have, and where their released types depart from the rules of
`go` and `typescript`. A new field of such a document, or a new document within one, needs no entry there.
`blocking` generates the namespaces of the blocking Python client.
"""
