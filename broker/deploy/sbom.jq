# Turns the output of `cargo metadata` into a CycloneDX SBOM of the crates in $linked, the output of `cargo tree`.
# Cargo's own ids contain paths and the registry's address, so crates are named by their package URL.
def title: "\(.name) v\(.version)";
def purl: "pkg:cargo/\(.name)@\(.version | @uri)";

($linked | split("\n") | map(split(" ")[:2] | join(" ")) | INDEX(.)) as $is_linked
| ([$lock | capture("name = \"(?<name>.+)\"\nversion = \"(?<version>.+)\"\nsource = .+\nchecksum = \"(?<sha256>.+)\""; "g")]
    | INDEX(title)) as $locked
| (.packages | map(select($is_linked[title])) | INDEX(.id)) as $crates
| "pkg:generic/corelog@\($version)" as $product
| {
    bomFormat: "CycloneDX",
    specVersion: "1.5",
    version: 1,
    metadata: {
        timestamp: $time,
        component: {type: "application", "bom-ref": $product, name: "corelog", version: $version}
    },
    components: [$crates[] | {
        type: "library",
        "bom-ref": purl,
        name,
        version,
        purl: purl,
        # Old manifests write a slash in place of OR.
        licenses: [.license // empty | {expression: gsub(" */ *"; " OR ")}],
        hashes: [$locked[title].sha256 // empty | {alg: "SHA-256", content: .}]
    }] | sort_by(.purl),
    dependencies: (
        [{ref: $product, dependsOn: [$crates[] | select(.source == null) | purl] | sort}]
        + ([.resolve.nodes[] | select($crates[.id]) | {
            ref: $crates[.id] | purl,
            dependsOn: [.deps[] | select(any(.dep_kinds[]; .kind == null)) | $crates[.pkg] // empty | purl] | unique
        }] | sort_by(.ref))
    )
}
