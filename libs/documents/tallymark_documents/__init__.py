"""The JSON documents and CSV exports that the HTTP API and the `tallymark` command share.

Both print the same bills, parse the same period names and read the same CloudEvents, so that code lives in
this shared package.
"""
