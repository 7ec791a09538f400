# shellcheck shell=bash
# Sourced by environment.sh and tests/run.sh, which define `die`. Finds a Python, and creates virtual environments.

# The tests run on this version. ckptfs itself also runs on later ones.
read -r python_version <"$(dirname "${BASH_SOURCE[0]}")/../.python-version"

# is_python COMMAND OPERATOR: compares the version of a Python with python_version. OPERATOR: == or >=
is_python() {
    "$1" -IS -c "import sys; sys.exit(not sys.version_info[:2] $2 (${python_version/./, }))" 2>/dev/null
}

# find_python OPERATOR COMMAND...: prints the path of the first Python whose version fits, or fails.
# It also asks outside of the repository, because in there pyenv offers only the version of .python-version.
find_python() {
    local candidate directory path
    for candidate in "${@:2}"; do
        for directory in . /; do
            path=$(cd $directory && "$candidate" -c 'import sys; print(sys.executable)' 2>/dev/null) || continue
            if is_python "$path" "$1"; then echo "$path" && return; fi
        done
    done
    return 1
}

# Prints the packages that a Python lacks. Debian has separate ones for pip and for the C headers, which pyfuse3 needs.
missing_python_packages() {
    "$1" -I -c 'import importlib.util, os, sysconfig
name = "python" + sysconfig.get_python_version()
if not importlib.util.find_spec("ensurepip"): print(name + "-venv")
if not os.path.exists(sysconfig.get_path("include") + "/Python.h"): print(name + "-dev")'
}

# make_venv PYTHON DIRECTORY: replaces a virtual environment, and nothing else.
make_venv() {
    [[ -f $2/pyvenv.cfg || -z $(ls -A "$2" 2>/dev/null) ]] ||
        die "$2 has files, and is no virtual environment; choose another directory"
    "$1" -m venv --clear "$2"
}
