"""Reads usage files, such as CSV exports and spreadsheets, and turns their rows into events.

The pipeline: `streams` opens and decompresses a file, `cells.text_encoding` detects its encoding, `formats`
yields rows of text, `recognition` detects what each column means, `cells.numbers` and `cells.times` parse the
cells, `rows.converter` builds events, `rows.event_ids` gives them ids, and `ingestion.loader` sends them.
`ingestion.preview` shows the result without sending anything.
"""
