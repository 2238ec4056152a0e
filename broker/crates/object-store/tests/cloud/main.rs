//! Tests bucket requests against a server that pages, throttles and answers as S3, GCS and Azure document it.

mod server;

use corelog_base::io::bucket::BucketRequest;
use corelog_object_store::Worker;
use corelog_testkit::bucket::check_requests;

#[test]
fn each_cloud_obeys_all_requests_although_it_pages_and_throttles() {
    let endpoint = server::start();
    let from_file = endpoint.clone() + "\n";
    for (name, value) in [
        ("AWS_ENDPOINT", &*endpoint),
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
