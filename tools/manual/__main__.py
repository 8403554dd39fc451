"""Writes the generated pages into docs/reference."""

from tools.manual.pages import FOLDER, generated

for name, text in generated().items():
    (FOLDER / name).write_text(text, encoding="utf-8")
