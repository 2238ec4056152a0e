//! The broker's requests to an S3-compatible store.

use std::env;
use std::process::Command;

use anyhow::Result;
use corelog_base::io::bucket::{BucketErrorKind, BucketRequest};
use corelog_object_store::Worker;
use corelog_rig::brokers::withhold_variables;
use corelog_rig::os;
use corelog_testkit::bucket::check_requests;

use crate::support::in_folder;
use crate::support::minio::MinIo;

/// The URL of an empty folder in a store. Without it, the test starts MinIO.
const URL: &str = "CORELOG_TEST_BUCKET";

#[test]
fn s3_obeys_all_requests() -> Result<()> {
    if let Ok(url) = env::var(URL) {
        check_store(&url);
        return Ok(());
    }

    // The worker takes its keys from the environment, so the test re-runs itself in a process that has them.
    in_folder(|folder| {
        let store = MinIo::running(folder)?;
        let mut test = Command::new(env::current_exe()?);
        test.args(std::thread::current().name()).args(["--exact", "--nocapture"]);
        withhold_variables(&mut test);
        os::run(test.envs(store.variables()).env(URL, store.url("orders")))
    })
}

fn check_store(url: &str) {
    let worker = Worker::new(Vec::new(), || {});
    let execute = |url: &str, order| worker.execute_all([(url.into(), order)]).remove(0);
    check_requests(|order| execute(url, order));

    // S3 lists or deletes up to 1,000 objects per request.
    let names: Vec<Box<str>> = (0..1_010).map(|at| format!("many/{at}").into()).collect();
    let put = |name: &str| BucketRequest::Put { name: name.into(), parts: vec!["records".into()] };
    let list = || corelog_testkit::bucket::list(&mut |order| execute(url, order), "many");
    worker.execute_all(names.iter().map(|name| (url.into(), put(name))));
    assert_eq!(list().len(), names.len());
    execute(url, BucketRequest::Delete { names }).unwrap();
    assert_eq!(list(), []);

    let get = BucketRequest::Get { name: "claims/1".into(), range: None };
    for order in [put("claims/1"), get, BucketRequest::List { folder: "claims".into(), page: None }]
    {
        let error = execute("s3://corelog-has-no-such-bucket", order).unwrap_err();
        assert_eq!(error.kind, BucketErrorKind::Unavailable);
    }
}
