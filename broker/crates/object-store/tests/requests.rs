//! Tests bucket requests against a local directory. The system tests run them against S3.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use corelog_base::io::bucket::{BucketErrorKind, BucketRequest, BucketResult};
use corelog_object_store::Worker;
use corelog_testkit::bucket::check_requests;

fn executor(url: String, data: &[&Path]) -> impl Fn(BucketRequest) -> BucketResult + use<> {
    let worker = Worker::new(data.iter().map(Into::into).collect(), || {});
    move |request| worker.execute_all([(url.as_str().into(), request)]).remove(0)
}

fn url_of(directory: &Path) -> String {
    format!("file://{}", directory.display())
}

fn put(name: &str) -> BucketRequest {
    BucketRequest::Put { name: name.into(), parts: vec![Bytes::from_static(b"records")] }
}

#[test]
fn directory_obeys_all_requests() {
    let top = tempfile::tempdir().unwrap();
    let root = top.path().join("new/100% of it");
    check_requests(executor(url_of(&root).replace('%', "%25"), &[]));

    assert_eq!(fs::metadata(root.join("lanes")).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn bare_mount_point_takes_no_object_and_has_lost_none() {
    let root = tempfile::tempdir().unwrap();
    let execute = executor(url_of(root.path()), &[]);

    let get = BucketRequest::Get { name: "lanes/pack".into(), range: None };
    for request in
        [put("lanes/pack"), get, BucketRequest::Delete { names: vec!["lanes/pack".into()] }]
    {
        let error = execute(request).unwrap_err();
        assert_eq!(error.kind, BucketErrorKind::Unavailable);
        assert!(error.cause.contains("mounted"), "{error}");
    }
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}

#[test]
fn no_request_reaches_the_data_or_leaves_the_bucket() {
    let top = tempfile::tempdir().unwrap();
    let data = top.path().join("data");

    let error = executor(url_of(&data.join("bucket")), &[&data])(put("probes/1")).unwrap_err();
    assert!(error.cause.contains("overlaps the data directory"), "{error}");

    let execute = executor(url_of(&top.path().join("bucket")), &[&data]);
    for name in ["probes/../../data/file", "/probes/1"] {
        assert!(execute(put(name)).is_err(), "{name}");
    }
    assert_eq!(fs::read_dir(top.path()).unwrap().count(), 0);
}

#[test]
fn deletion_also_removes_the_abandoned_files_of_its_folder() {
    let root = tempfile::tempdir().unwrap();
    let execute = executor(url_of(root.path()), &[]);
    execute(put("probes/1")).unwrap();
    let files = ["probes/old#1", "probes/old", "probes/new#1"].map(|name| root.path().join(name));
    for file in &files[..2] {
        File::create(file).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    File::create(&files[2]).unwrap();

    execute(BucketRequest::Delete { names: vec!["probes/1".into()] }).unwrap();
    assert_eq!(files.map(|file| file.exists()), [false, true, true]);
}
