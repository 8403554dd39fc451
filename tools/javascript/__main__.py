"""Checks the repository's JavaScript; with `--fix`, mends what the linter can mend."""

import argparse
import sys

from tools.javascript.checks import ROOT, exempt_files, findings, fix

parser = argparse.ArgumentParser(prog="python -m tools.javascript", description=__doc__)
parser.add_argument("--fix", action="store_true")
found = (fix if parser.parse_args().fix else findings)(ROOT, exempt_files())
sys.exit("\n".join(found) or None)
