# Sourced by build.sh and test.sh.

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
work=$root/target/clients/python-package
export PYTHONPYCACHEPREFIX=$work/pycache PIP_CACHE_DIR=$work/pip-cache PIP_DISABLE_PIP_VERSION_CHECK=1
# Otherwise each process that a test starts would compile all its modules.
unset PYTHONDONTWRITEBYTECODE

# make_venv DIR PACKAGE...: makes a venv with these packages, unless it exists.
make_venv() {
    local venv=$1 wanted
    shift
    wanted="$(python3 -VV) $venv $*"
    if [[ ! -x $venv/bin/python || $(cat "$venv/installed" 2>/dev/null) != "$wanted" ]]; then
        python3 -m venv --clear "$venv"
        "$venv/bin/pip" install --quiet --no-compile "$@"
        echo "$wanted" >"$venv/installed"
    fi
}

# copy_checkout DIR: copies the files from which the package is built, without what an earlier build has generated.
copy_checkout() {
    mkdir -p "$1/clients/python"
    cp -R "$root"/{Cargo.toml,LICENSE-APACHE,LICENSE-MIT,proto} "$1"
    cp -R "$here"/{pyproject.toml,hatch_build.py,README.md,src} "$1/clients/python"
    rm -rf "$1"/clients/python/src/thrifty/{_version.py,group,location,store}
}
