//! Tests bucket requests against a server that pages, throttles and answers as S3, GCS and Azure document it.

mod server;

use corelog_base::io::bucket::BucketRequest;
use corelog_object_store::Worker;
use corelog_testkit::bucket::check_requests;

#[test]
fn all_requests_work_on_each_cloud_despite_paging_and_throttling() {
    let endpoint = server::start();
    let from_file = endpoint.clone() + "\n";
    let key_file = tempfile::NamedTempFile::new().unwrap();
    let key =
        r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
    std::fs::write(&key_file, format!("\u{feff}{key}\r\n")).unwrap();
    for (name, value) in [
        ("GOOGLE_SERVICE_ACCOUNT", key_file.path().to_str().unwrap()),
        ("AWS_ENDPOINT", &endpoint),
        ("AWS_ENDPOINT_URL_S3", &endpoint),
        ("AWS_SKIP_SIGNATURE", "true\n"),
        ("GOOGLE_BASE_URL", &from_file),
        ("GOOGLE_SKIP_SIGNATURE", "true"),
        ("GOOGLE_ALLOW_HTTP", "true"),
        ("AZURE_STORAGE_ACCOUNT_NAME", "company"),
        ("AZURE_STORAGE_ENDPOINT", &endpoint),
        ("AZURE_SKIP_SIGNATURE", "true"),
        ("AZURE_ALLOW_HTTP", "true"),
        ("NO_PROXY", "127.0.0.1"),
    ] {
        // SAFETY: this is the program's only test, and the server does not read the environment.
        unsafe { std::env::set_var(name, value) };
    }

    let worker = Worker::new(Vec::new(), || {});
    for url in ["s3://amazon/cluster", "gs://google/cluster", "az://azure/cluster"] {
        eprintln!("{url}");
        check_requests(|request| worker.execute_all([(url.into(), request)]).remove(0));
    }

    // The server refuses a second change to this object within a second, as GCS does.
    for _ in 0..2 {
        let request = BucketRequest::Put { name: server::BUSY_OBJECT.into(), parts: Vec::new() };
        worker.execute_all([("gs://google/cluster".into(), request)]).remove(0).unwrap();
    }

    // None of these may look like the end of a listing, or go on forever.
    for (folder, cause) in
        [("proxy", "no listing"), ("truncated", "no continuation token"), ("endless", "repeats")]
    {
        let request = BucketRequest::List { folder: folder.into(), page: Some("1".into()) };
        let error =
            worker.execute_all([("s3://amazon/broken".into(), request)]).remove(0).unwrap_err();
        assert!(error.cause.contains(cause), "{error}");
    }
}
