#!/bin/sh
# Installs a part of the image: `install.sh dependencies`, `install.sh tallymark`; `install.sh requirements` lists the
# pinned packages of both. Runs where pyproject.toml lies, with the image's Python first on the path.
set -eu

# If wheels lie beside this script, pip takes no others.
here=$(cd "$(dirname "$0")" && pwd)
if ls "$here"/*.whl >/dev/null 2>&1; then
    PIP_NO_INDEX=1 PIP_FIND_LINKS=$here
    export PIP_NO_INDEX PIP_FIND_LINKS
fi

requirements() {
    python3 -c '
import tomllib
with open("pyproject.toml", "rb") as file:
    content = tomllib.load(file)
project = content["project"]
build = content["build-system"]["requires"]
# The native core is compiled with it, as the image has no C compiler.
compiler = content["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["compiler"]
extras = project["optional-dependencies"]
server = [name for name in extras["local"] + extras["server"] if not name.startswith("tallymark")]
print(*server, *build, compiler, sep="\n")
'
}

# The server's processes can't write bytecode, so the image has it, valid whatever times the layers give the files.
compile_modules() {
    python3 -m compileall -q -j 0 --invalidation-mode unchecked-hash "$@"
}

packages=$(python3 -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
case "${1:-}" in
requirements)
    requirements
    ;;
dependencies)
    requirements >requirements.txt
    python3 -m pip install --progress-bar off --no-compile -r requirements.txt
    compile_modules "$packages" >/dev/null || true # some packages carry files for other versions of Python
    ;;
tallymark)
    python3 -m pip install --quiet --no-compile --no-deps --no-build-isolation .
    # The build tools have no place in the image.
    python3 -m pip uninstall --quiet --yes hatchling pathspec pluggy trove-classifiers ziglang
    compile_modules "$packages"/tallymark*
    ;;
*)
    echo "usage: install.sh requirements|dependencies|tallymark" >&2
    exit 2
    ;;
esac
