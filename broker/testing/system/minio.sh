# A real MinIO on loopback, for the scripts of this folder. Needs `common.sh` and `processes.sh`.

# Installs the server from conda-forge into the user's cache, unless it is there or on the path.
install_minio() {
    local version=2025.01.20.14.49.07
    local tools=${XDG_CACHE_HOME:-$HOME/.cache}/corelog/minio-$version
    PATH=$tools/bin:$PATH
    ! command -v minio >/dev/null || return 0

    command -v micromamba >/dev/null || fail "install minio, or micromamba"
    micromamba create --quiet --yes --prefix "$tools" --channel conda-forge --no-deps "minio-server=$version"
}

# Serves the folder `minio` with the bucket `corelog`, and exports the variables for it. Argument: the port.
start_minio() {
    # The user's own settings for S3 must not apply. Those of the library aws-lc belong to the build.
    local name
    for name in "${!AWS_@}"; do [[ $name == AWS_LC_* ]] || unset "$name"; done
    export AWS_ENDPOINT_URL=http://127.0.0.1:$1 AWS_ACCESS_KEY_ID=test-key-id AWS_SECRET_ACCESS_KEY=test-secret-key

    # MinIO takes each folder of its drive for a bucket.
    mkdir -p minio/corelog
    MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY MINIO_BROWSER=off MINIO_UPDATE=off \
        start minio minio server minio --quiet --address "127.0.0.1:$1" --certs-dir minio-certs
    wait_for 60 curl --fail --noproxy '*' "$AWS_ENDPOINT_URL/minio/health/cluster"
}
