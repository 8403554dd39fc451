"""How the fields of documents are declared, described, and filled from the SDK's results."""
