# Sourced by run and release-gate, in the root of the clone: installs hatch, and runs their steps.
exec </dev/null

find_python() {
    local candidate wanted
    wanted="$(<.python-version)"
    for candidate in ${PYTHON:+"$PYTHON"} "python$wanted" python3 python; do
        "$candidate" -c 'import sys; assert sys.version_info >= (3, 14); print(sys.executable)' \
            2>/dev/null && return
    done
    echo "ci: no Python 3.14 or newer on PATH; set PYTHON to one" >&2
    return 1
}

say() { printf '\n== %s\n' "$*"; }

python="$(find_python)"
say "python: $("$python" -c 'import sys; print(sys.executable, sys.version.split()[0])')"

# Recreate the tools environment if its interpreter is missing, as after moving the clone, or differs.
if [[ "$(.tools/bin/python -c 'import pip, sys; print(sys.version)' 2>/dev/null)" != \
    "$("$python" -c 'import sys; print(sys.version)')" ]]; then
    "$python" -m venv --clear .tools
fi
.tools/bin/python -m pip install --quiet --disable-pip-version-check hatch uv

# hatch installs with uv, which does not read pip's settings: copy the index and the certificate.
pip_setting() { # pip_setting NAME: its value from the environment or pip's files, or nothing
    .tools/bin/python -m pip config get ":env:.$1" 2>/dev/null ||
        .tools/bin/python -m pip config get "global.$1" 2>/dev/null || true
}
copy_pip_setting() { # copy_pip_setting VARIABLE NAME: set VARIABLE from pip's setting unless it is set already
    local value
    [[ -n "${!1:-}" ]] && return
    value="$(pip_setting "$2")"
    [[ -n "$value" ]] && export "$1=$value"
    return 0
}
copy_pip_setting SSL_CERT_FILE cert
copy_pip_setting UV_DEFAULT_INDEX index-url
copy_pip_setting UV_INDEX extra-index-url
# Key the environments by the project files. By default hatch keys them by the clone's path, and
# would reuse an older checkout's entry points.
HATCH_DATA_DIR="$PWD/.tools/hatch-$(cat pyproject.toml packages/*/pyproject.toml | cksum | cut -d' ' -f1)"
HATCH_PYTHON="$(command -v "$python")"
export HATCH_DATA_DIR HATCH_PYTHON
say "tools: $(.tools/bin/hatch --version)"

apt_install() { # apt_install PROGRAM PACKAGE: as root on Debian, install it if it is missing
    if ! command -v "$1" >/dev/null && [[ $EUID == 0 ]] && command -v apt-get >/dev/null; then
        say "$1: apt-get install $2"
        { apt-get update -q && apt-get install -y -q --no-install-recommends "$2"; } >/dev/null ||
            echo "   $2 is unavailable: the tests that need it will be skipped"
    fi
}

install_uwsgi() { # it embeds one version of Python, so a distribution's build rarely fits
    .tools/bin/python -m pip install --quiet --disable-pip-version-check uwsgi ||
        echo "   uWSGI could not be compiled: the tests that need it will be skipped"
}

has_postgres() { # looks where tests/support/postgres.py does
    [[ -n "${STREAMBUS_TEST_POSTGRES:-}" ]] ||
        { compgen -G '/usr/lib/postgresql/*/bin/pg_ctl' || command -v pg_ctl; } >/dev/null
}

install_postgres() { # the tests start their own servers, on free ports
    has_postgres || DEBIAN_FRONTEND=noninteractive apt_install pg_ctl postgresql
}

failed=()
step() { # step NAME COMMAND...: run it, record any failure and continue
    local name="$1" started=$SECONDS
    shift
    say "$name: $*"
    if "$@"; then
        echo "== $name: passed in $((SECONDS - started)) s"
    else
        failed+=("$name")
        echo "== $name: FAILED after $((SECONDS - started)) s" >&2
    fi
}

together() { # together FUNCTION OTHER: run the steps of both at once; OTHER's output comes last
    local work
    work="$(mktemp -d)"
    (
        failed=()
        "$2"
        ((${#failed[@]} == 0))
    ) >"$work/output" 2>&1 &
    local other=$!
    "$1"
    wait "$other" || failed+=("$2")
    cat "$work/output"
    rm -r "$work"
}

finish() {
    if ((${#failed[@]})); then
        say "failed: ${failed[*]}"
        cat "${FAILED_TESTS_FILE:-/dev/null}"
        exit 1
    fi
    say "all passed in $SECONDS s"
}
