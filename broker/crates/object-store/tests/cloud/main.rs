//! Tests bucket requests against a server that pages, throttles and answers as S3, GCS and Azure document it.

mod server;

use corelog_object_store::Worker;
use corelog_testkit::bucket::check_requests;

#[test]
fn each_cloud_obeys_all_requests_although_it_pages_and_throttles() {
    let endpoint = server::start();
    for (name, value) in [
        ("AWS_ENDPOINT", &*endpoint),
        ("AWS_ENDPOINT_URL_S3", &endpoint),
        ("AWS_SKIP_SIGNATURE", "true"),
        ("GOOGLE_BASE_URL", &endpoint),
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
}
