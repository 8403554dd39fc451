"""The SDK's ingest path: from an ingest call, through chunks and retries, to the receipt."""
