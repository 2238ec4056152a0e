//! The orders on real stores.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use corelog_base::io::bucket::{BucketDone, BucketErrorKind, BucketOrder, BucketResult};
use corelog_bucket::Worker;
use corelog_testkit::bucket::check_orders;

/// The URL of an empty folder in a store of S3's kin. `broker/testing/system/bucket` sets it.
const S3_URL: &str = "CORELOG_TEST_BUCKET";

fn executor(url: String, data: &[&Path]) -> impl Fn(BucketOrder) -> BucketResult + use<> {
    let worker = Worker::new(data.iter().map(Into::into).collect(), || {});
    move |order| worker.execute_all([(url.as_str().into(), order)]).remove(0)
}

fn url_of(directory: &Path) -> String {
    format!("file://{}", directory.display())
}

fn put(name: &str) -> BucketOrder {
    BucketOrder::Put { name: name.into(), parts: vec![Bytes::from_static(b"records")] }
}

#[test]
fn directory_obeys_all_orders() {
    let top = tempfile::tempdir().unwrap();
    let root = top.path().join("new/100% of it");
    check_orders(executor(url_of(&root).replace('%', "%25"), &[]));

    assert_eq!(fs::metadata(root.join("lanes")).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
#[ignore = "needs a server"]
fn s3_obeys_all_orders() {
    let url = std::env::var(S3_URL).expect(S3_URL);
    let execute = executor(url.clone(), &[]);
    check_orders(&execute);

    // S3 lists and deletes 1,000 objects in one request.
    let names: Vec<Box<str>> = (0..1_010).map(|at| format!("many/{at}").into()).collect();
    let list = || execute(BucketOrder::List { folder: "many".into() });
    Worker::new(Vec::new(), || {})
        .execute_all(names.iter().map(|name| (url.as_str().into(), put(name))));
    assert!(matches!(list(), Ok(BucketDone::Listed(objects)) if objects.len() == names.len()));
    execute(BucketOrder::Delete { names }).unwrap();
    assert_eq!(list(), Ok(BucketDone::Listed(Vec::new())));

    let execute = executor("s3://corelog-has-no-such-bucket".into(), &[]);
    let get = BucketOrder::Get { name: "claims/1".into(), range: None };
    for order in [put("claims/1"), get, BucketOrder::List { folder: "claims".into() }] {
        assert_eq!(execute(order).unwrap_err().kind, BucketErrorKind::Unavailable);
    }
}

#[test]
fn bare_mount_point_takes_no_object_and_has_lost_none() {
    let root = tempfile::tempdir().unwrap();
    let execute = executor(url_of(root.path()), &[]);

    let get = BucketOrder::Get { name: "lanes/pack".into(), range: None };
    for order in [put("lanes/pack"), get, BucketOrder::Delete { names: vec!["lanes/pack".into()] }]
    {
        let error = execute(order).unwrap_err();
        assert_eq!(error.kind, BucketErrorKind::Unavailable);
        assert!(error.cause.contains("mounted"), "{error}");
    }
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}

#[test]
fn no_order_reaches_the_data_or_leaves_the_bucket() {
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

    execute(BucketOrder::Delete { names: vec!["probes/1".into()] }).unwrap();
    assert_eq!(files.map(|file| file.exists()), [false, true, true]);
}
