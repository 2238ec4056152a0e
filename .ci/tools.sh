# Installs the programs that the checks need, unless they are there.

# Arguments: packages of Debian.
need_packages() {
    ! dpkg --status "$@" >/dev/null 2>&1 || return 0
    apt-get update --quiet || true
    apt-get install --yes --quiet --no-install-recommends "$@"
}

# Puts the server on the path. It comes from conda-forge, and stays in the user's cache.
need_minio() {
    local version=2025.01.20.14.49.07
    local tools=${XDG_CACHE_HOME:-$HOME/.cache}/corelog/minio-$version
    PATH=$tools/bin:$PATH
    command -v minio >/dev/null || micromamba create --quiet --yes --prefix "$tools" --channel conda-forge --no-deps "minio-server=$version"
}

need_seaweedfs() {
    local tools=${XDG_CACHE_HOME:-$HOME/.cache}/corelog/seaweedfs
    PATH=$tools/bin:$PATH
    command -v weed >/dev/null || micromamba create --quiet --yes --prefix "$tools" --channel conda-forge seaweedfs
}

# Arguments: filters for the tests in broker/testing/system.
system_tests() { cargo test --package corelog-system --test it -- --test-threads 1 --nocapture "$@"; }
