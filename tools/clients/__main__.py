"""Writes the generated files of the clients."""

from tools.clients.files import generated

for path, text in generated().items():
    path.write_text(text, encoding="utf-8")
