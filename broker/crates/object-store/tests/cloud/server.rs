//! An object store in memory. The bucket's name chooses whose answers it gives: `amazon`, `google` or `azure`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::spawn;

use url::form_urlencoded;

const PAGE_NAMES: usize = 5;
const THROTTLE_EVERY: usize = 5;
const MODIFIED: &str = "Fri, 01 Jan 2027 00:00:00 GMT";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cloud {
    Amazon,
    Google,
    Azure,
}

pub const BUSY_OBJECT: &str = "busy";

struct Request {
    method: String,
    /// The bucket's name, and then the object's.
    path: String,
    query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

struct Response {
    status: u16,
    /// Whole header lines.
    headers: String,
    body: Vec<u8>,
}

#[derive(Default)]
struct Store {
    objects: BTreeMap<String, Vec<u8>>,
    request_count: usize,
    has_failed_a_deletion: bool,
    busy_object_changed_at: Option<std::time::Instant>,
}

/// Starts the server, and returns its URL.
pub fn start() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let store = Arc::new(Mutex::new(Store::default()));
    spawn(move || {
        for socket in listener.incoming() {
            let store = Arc::clone(&store);
            spawn(move || serve(&socket.unwrap(), &store));
        }
    });
    endpoint
}

fn serve(mut socket: &TcpStream, store: &Mutex<Store>) {
    let mut reader = BufReader::new(socket);
    while let Some(request) = read_request(&mut reader) {
        let Response { status, headers, body } = store.lock().unwrap().answer(request);
        let head = format!(
            "HTTP/1.1 {status} \r\netag: \"1\"\r\nlast-modified: {MODIFIED}\r\ncontent-length: {}\r\n{headers}\r\n",
            body.len()
        );
        _ = socket.write_all(&[head.into_bytes(), body].concat());
    }
}

fn read_request(reader: &mut BufReader<&TcpStream>) -> Option<Request> {
    let mut lines = reader.lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let first = lines.next()?;
    let headers: BTreeMap<_, _> = lines
        .filter_map(|line| {
            line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()))
        })
        .collect();
    let mut body =
        vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).ok()?;

    let (method, target) = first.strip_suffix(" HTTP/1.1")?.split_once(" /")?;
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    Some(Request { method: method.into(), path: unescape(path), query, headers, body })
}

fn unescape(text: &str) -> String {
    form_urlencoded::parse(text.as_bytes()).next().unwrap().0.into_owned()
}

fn text(status: u16, body: String) -> Response {
    Response { status, headers: String::new(), body: body.into_bytes() }
}

fn error(status: u16, code: &str) -> Response {
    text(status, format!("<Error><Code>{code}</Code></Error>"))
}

impl Store {
    fn answer(&mut self, request: Request) -> Response {
        let cloud = match request.path.split('/').next() {
            Some("amazon") => Cloud::Amazon,
            Some("azure") => Cloud::Azure,
            _ => Cloud::Google,
        };
        self.request_count += 1;
        if self.request_count.is_multiple_of(THROTTLE_EVERY) {
            return match cloud {
                Cloud::Amazon => error(503, "SlowDown"),
                Cloud::Google => error(429, "TooManyRequests"),
                Cloud::Azure => error(503, "ServerBusy"),
            };
        }

        let listing =
            |content| text(200, format!("<ListBucketResult>{content}</ListBucketResult>"));
        match request.query.get("prefix").map(String::as_str) {
            Some("broken/proxy/") => return text(200, "<html>Please log in.</html>".into()),
            Some("broken/truncated/") => {
                return listing(
                    "<IsTruncated>true</IsTruncated><NextContinuationToken></NextContinuationToken>",
                );
            }
            Some("broken/endless/") => {
                return listing("<NextContinuationToken>1</NextContinuationToken>");
            }
            _ => {}
        }

        match &*request.method {
            "PUT" => self.put(cloud, request),
            "GET" if request.query.contains_key("prefix") => self.list(cloud, &request),
            "GET" => self.get(cloud, &request),
            "POST" if cloud == Cloud::Amazon => self.delete_objects(&request),
            "POST" => self.delete_in_batch(cloud, &request),
            _ => error(405, "MethodNotAllowed"),
        }
    }

    fn put(&mut self, cloud: Cloud, request: Request) -> Response {
        // GCS ignores `If-None-Match` in a write.
        let condition =
            if cloud == Cloud::Google { "x-goog-if-generation-match" } else { "if-none-match" };
        if request.headers.contains_key(condition) && self.objects.contains_key(&request.path) {
            return match cloud {
                Cloud::Azure => error(409, "BlobAlreadyExists"),
                Cloud::Amazon | Cloud::Google => error(412, "PreconditionFailed"),
            };
        }
        if request.path.ends_with(BUSY_OBJECT) {
            if self.busy_object_changed_at.is_some_and(|at| at.elapsed().as_secs() < 1) {
                return error(429, "TooManyRequests");
            }
            self.busy_object_changed_at = Some(std::time::Instant::now());
        }
        self.objects.insert(request.path, request.body);
        text(if cloud == Cloud::Azure { 201 } else { 200 }, String::new())
    }

    fn get(&self, cloud: Cloud, request: &Request) -> Response {
        let Some(object) = self.objects.get(&request.path) else {
            return error(404, if cloud == Cloud::Azure { "BlobNotFound" } else { "NoSuchKey" });
        };
        let Some(range) = request.headers.get("range") else {
            return Response { status: 200, headers: String::new(), body: object.clone() };
        };

        // A range that ends beyond the object is shortened, and is no error.
        let (first, last) = range.trim_start_matches("bytes=").split_once('-').unwrap();
        let (first, last) = (first.parse().unwrap(), (object.len() - 1).min(last.parse().unwrap()));
        if first > last {
            return error(416, "InvalidRange");
        }
        let headers = format!("content-range: bytes {first}-{last}/{}\r\n", object.len());
        Response { status: 206, headers, body: object[first..=last].to_vec() }
    }

    /// A page may be empty although more follow, so the first one always is.
    fn list(&self, cloud: Cloud, request: &Request) -> Response {
        let (bucket, prefix) =
            (format!("{}/", request.path.trim_end_matches('/')), &request.query["prefix"]);
        let below =
            self.objects.keys().filter_map(|path| path.strip_prefix(&bucket)?.strip_prefix(prefix));
        let names: BTreeSet<_> =
            below.filter_map(|rest| rest.split_inclusive('/').next()).collect();
        let token =
            request.query.get(if cloud == Cloud::Azure { "marker" } else { "continuation-token" });
        let page =
            token.map_or(0..0, |token| token.parse().map(|at: usize| at..at + PAGE_NAMES).unwrap());
        let next = (page.end < names.len()).then(|| page.end.to_string());

        let entry = |name: &&str| {
            let key = format!("{prefix}{name}");
            match (cloud, self.objects.get(&format!("{bucket}{key}")).map(Vec::len)) {
                (Cloud::Azure, None) => format!("<BlobPrefix><Name>{key}</Name></BlobPrefix>"),
                (Cloud::Azure, Some(size)) => format!(
                    "<Blob><Name>{key}</Name><Properties><Last-Modified>{MODIFIED}</Last-Modified><Content-Length>\
                     {size}</Content-Length><Content-Type>application/octet-stream</Content-Type></Properties></Blob>"
                ),
                (_, None) => format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>"),
                (_, Some(size)) => format!(
                    "<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>2027-01-01T00:00:00.000Z\
                     </LastModified></Contents>"
                ),
            }
        };
        let entries: String = names.iter().skip(page.start).take(page.len()).map(entry).collect();
        let body = match (cloud, next) {
            // Azure ends a listing with an empty marker.
            (Cloud::Azure, next) => format!(
                "<EnumerationResults><Blobs>{entries}</Blobs><NextMarker>{}</NextMarker></EnumerationResults>",
                next.unwrap_or_default()
            ),
            (_, Some(next)) => format!(
                "<ListBucketResult>{entries}<NextContinuationToken>{next}</NextContinuationToken></ListBucketResult>"
            ),
            (_, None) => format!("<ListBucketResult>{entries}</ListBucketResult>"),
        };
        text(200, body)
    }

    /// S3 reports the failure of one key inside a successful response, and calls a missing key deleted.
    fn delete_objects(&mut self, request: &Request) -> Response {
        let mut results = String::new();
        for element in str::from_utf8(&request.body).unwrap().split("<Key>").skip(1) {
            let (key, _) = element.split_once('<').unwrap();
            let path = format!("amazon/{key}");
            results += &if self.objects.contains_key(&path) && !self.has_failed_a_deletion {
                self.has_failed_a_deletion = true;
                format!(
                    "<Error><Key>{key}</Key><Code>InternalError</Code><Message>Retry.</Message></Error>"
                )
            } else {
                self.objects.remove(&path);
                format!("<Deleted><Key>{key}</Key></Deleted>")
            };
        }
        text(200, format!("<DeleteResult>{results}</DeleteResult>"))
    }

    /// GCS and Azure take several HTTP requests in one multipart body, and answer 404 for a missing object.
    fn delete_in_batch(&mut self, cloud: Cloud, request: &Request) -> Response {
        let (mut parts, mut id) = (String::new(), String::new());
        for line in str::from_utf8(&request.body).unwrap().lines() {
            if let Some((name, value)) = line.split_once(": ")
                && name.eq_ignore_ascii_case("content-id")
            {
                id = value.replace('<', "<response-");
            } else if let Some(target) = line.strip_prefix("DELETE /") {
                let path = unescape(target.trim_end_matches(" HTTP/1.1"))
                    .replace("storage/v1/b/google/o/", "google/");
                let status = match (self.objects.remove(&path), cloud) {
                    (None, _) => "404 Not Found",
                    (Some(_), Cloud::Azure) => "202 Accepted",
                    (Some(_), _) => "204 No Content",
                };
                parts += &format!(
                    "--part\r\nContent-Type: application/http\r\nContent-ID: {id}\r\n\r\nHTTP/1.1 {status}\r\n\r\n"
                );
            }
        }
        let headers = "content-type: multipart/mixed; boundary=part\r\n".into();
        Response { status: 200, headers, body: (parts + "--part--\r\n").into_bytes() }
    }
}
