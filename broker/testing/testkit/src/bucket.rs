//! One suite for every kind of bucket: the simulated one, a directory, and S3.

use bytes::Bytes;
use corelog_base::io::bucket::{BucketDone, BucketErrorKind, BucketRequest, BucketResult};

/// Sends every kind of request to an empty bucket that never fails.
///
/// # Panics
/// At the first wrong result.
pub fn check_requests(mut execute: impl FnMut(BucketRequest) -> BucketResult) {
    check_creation(&mut execute);
    check_reads(&mut execute);
    check_lists_and_deletions(&mut execute);
}

fn check_creation(execute: &mut impl FnMut(BucketRequest) -> BucketResult) {
    let name = "probes/first";
    let create =
        |content| BucketRequest::Create { name: name.into(), content: Bytes::from_static(content) };
    let get = BucketRequest::Get { name: name.into(), range: None };
    assert_eq!(list(execute, "probes"), []);

    assert_eq!(execute(create(b"one")), Ok(BucketDone::Done));
    assert_eq!(execute(create(b"two")).map_err(|error| error.kind), Err(BucketErrorKind::Exists));
    assert_eq!(execute(get.clone()), Ok(BucketDone::Read("one".into())));

    // A retried `Put` finds the object from its first attempt.
    let put = BucketRequest::Put { name: name.into(), parts: vec!["three".into()] };
    assert_eq!(execute(put), Ok(BucketDone::Done));
    assert_eq!(execute(get), Ok(BucketDone::Read("three".into())));
}

fn check_reads(execute: &mut impl FnMut(BucketRequest) -> BucketResult) {
    const END: u32 = 16 << 20;
    let name = "lanes/1/large.pack";
    let content: Bytes = (0..=250).collect::<Vec<u8>>().repeat(END as usize / 250).into();
    let content = content.slice(..END as usize);
    let parts = vec![content.slice(..7), Bytes::new(), content.slice(7..)];
    assert_eq!(execute(BucketRequest::Put { name: name.into(), parts }), Ok(BucketDone::Done));

    let mut get = |name: &str, range| {
        execute(BucketRequest::Get { name: name.into(), range }).map_err(|error| error.kind)
    };
    assert_eq!(get(name, None), Ok(BucketDone::Read(content.clone())));
    for range in [0..1, 5..70_000, END - 1..END] {
        let expected = content.slice(range.start as usize..range.end as usize);
        assert_eq!(get(name, Some(range)), Ok(BucketDone::Read(expected)));
    }

    for range in [END - 1..END + 1, END..END + 1] {
        assert_eq!(get(name, Some(range)), Err(BucketErrorKind::Damaged));
    }
    for range in [None, Some(0..1)] {
        assert_eq!(get("lanes/1/other.pack", range), Err(BucketErrorKind::Missing));
    }
}

fn check_lists_and_deletions(execute: &mut impl FnMut(BucketRequest) -> BucketResult) {
    let mut objects: Vec<(Box<str>, u64)> =
        (0..12).map(|at| (format!("{at:04}").into(), 4)).collect();
    let mut names: Vec<Box<str>> =
        objects.iter().map(|(name, _)| format!("lanes/2/{name}").into()).collect();
    let neighbours = ["lanes/2/deeper/object", "lanes/20/object"].map(Box::from);
    for name in names.iter().chain(&neighbours) {
        let put = BucketRequest::Put { name: name.clone(), parts: vec!["data".into()] };
        assert_eq!(execute(put), Ok(BucketDone::Done));
    }
    objects.push(("deeper/".into(), 0));
    assert_eq!(list(execute, "lanes/2"), objects);

    names[0] = "lanes/2/missing".into();
    objects.drain(1..12);
    assert_eq!(execute(BucketRequest::Delete { names }), Ok(BucketDone::Done));
    assert_eq!(execute(BucketRequest::Delete { names: Vec::new() }), Ok(BucketDone::Done));
    assert_eq!(list(execute, "lanes/2"), objects);
    assert_eq!(list(execute, "lanes/20"), [("object".into(), 4)]);
}

/// The sorted names and sizes from all pages of a listing.
pub fn list(
    execute: &mut impl FnMut(BucketRequest) -> BucketResult,
    folder: &str,
) -> Vec<(Box<str>, u64)> {
    let (mut objects, mut page) = (Vec::new(), None);
    loop {
        let done = execute(BucketRequest::List { folder: folder.into(), page });
        let Ok(BucketDone::Listed { objects: listed, next_page }) = done else {
            panic!("{folder} cannot be listed");
        };
        objects.extend(listed.into_iter().map(|object| (object.name, object.bytes)));
        page = next_page;
        if page.is_none() {
            break;
        }
    }
    objects.sort();
    objects
}
