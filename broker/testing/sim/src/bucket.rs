//! An in-memory object store. Clones share their objects, just as the brokers of a cluster share their bucket.
//!
//! It executes each request immediately and without faults. The simulated worlds that use it add delays, failures and
//! bit flips.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use corelog_base::io::bucket::{
    BucketDone, BucketError, BucketErrorKind, BucketRequest, BucketResult, ListedObject,
};
use corelog_base::io::time::Wall;
use corelog_remote_log::{Bucket, PendingRequest};

/// Far fewer than in a real store, so that short runs have listings of several pages.
const PAGE_OBJECTS: usize = 32;

/// The URL that tests attach. All URLs refer to the same objects.
pub const BUCKET_URL: &str = "s3://simulated/corelog";

#[derive(Clone, Debug, Default)]
pub struct SimBucket(Rc<RefCell<BTreeMap<Box<str>, Object>>>);

#[derive(Clone, Debug)]
struct Object {
    content: Bytes,
    written_at: Wall,
}

impl SimBucket {
    /// # Panics
    /// If an object is overwritten with different bytes (I28).
    pub fn execute(&self, request: &BucketRequest, now: Wall) -> BucketResult {
        let objects = &mut *self.0.borrow_mut();
        let error = |kind| BucketError::new(kind, request.name(), "");

        match request {
            BucketRequest::Put { name, parts } => {
                let content = Bytes::from(parts.concat());
                let old = objects
                    .insert(name.clone(), Object { content: content.clone(), written_at: now });
                let is_marker = name.starts_with("probes/");
                assert!(
                    is_marker || old.is_none_or(|old| old.content == content),
                    "{name} has changed"
                );
            }
            BucketRequest::Create { name, .. } if objects.contains_key(name) => {
                return Err(error(BucketErrorKind::Exists));
            }
            BucketRequest::Create { name, content } => {
                objects.insert(name.clone(), Object { content: content.clone(), written_at: now });
            }
            BucketRequest::Get { name, range } => {
                let content =
                    &objects.get(name).ok_or_else(|| error(BucketErrorKind::Missing))?.content;
                let range = range
                    .as_ref()
                    .map_or(0..content.len(), |range| range.start as usize..range.end as usize);
                if range.end > content.len() {
                    return Err(error(BucketErrorKind::Damaged));
                }
                return Ok(BucketDone::Read(content.slice(range)));
            }
            BucketRequest::List { folder, page } => {
                let mut objects = list(objects, folder);
                objects.retain(|object| page.as_ref().is_none_or(|last| object.name > *last));
                objects.sort_by(|one, other| one.name.cmp(&other.name));
                let next_page =
                    (objects.len() > PAGE_OBJECTS).then(|| objects[PAGE_OBJECTS - 1].name.clone());
                objects.truncate(PAGE_OBJECTS);
                return Ok(BucketDone::Listed { objects, next_page });
            }
            BucketRequest::Delete { names } => objects.retain(|name, _| !names.contains(name)),
        }
        Ok(BucketDone::Done)
    }

    /// Runs `work` against the objects to completion.
    pub fn run<T>(&self, now: Wall, work: impl AsyncFnOnce(Bucket) -> T) -> T {
        let bucket = Bucket::new(usize::MAX / 2).at(BUCKET_URL);
        let execute = |requests: Vec<PendingRequest>| {
            requests.iter().map(|pending| self.execute(&pending.request, now)).collect()
        };
        bucket.run(work(bucket.clone()), execute)
    }

    /// Returns an independent bucket with the current objects.
    pub fn snapshot(&self) -> Self {
        Self(Rc::new(RefCell::new(self.0.borrow().clone())))
    }

    /// Rolls back to a snapshot.
    pub fn set_back(&self, snapshot: &Self) {
        self.0.borrow_mut().clone_from(&snapshot.0.borrow());
    }

    /// Adds a snapshot's objects back, as if restoring them from older object versions.
    pub fn put_back(&self, snapshot: &Self) {
        self.0.borrow_mut().extend(snapshot.0.borrow().clone());
    }

    /// The object names that contain this text, sorted.
    pub fn names(&self, part: &str) -> Vec<Box<str>> {
        self.0.borrow().keys().filter(|name| name.contains(part)).cloned().collect()
    }

    pub fn content(&self, name: &str) -> Option<Bytes> {
        self.0.borrow().get(name).map(|object| object.content.clone())
    }

    /// The total size of all objects.
    pub fn bytes(&self) -> usize {
        self.0.borrow().values().map(|object| object.content.len()).sum()
    }

    /// Replaces or removes an object behind the cluster's back.
    pub fn tamper(&self, name: &str, content: Option<Bytes>) {
        let objects = &mut *self.0.borrow_mut();
        let written_at = objects.remove(name).map_or(Wall(0), |old| old.written_at);
        objects.extend(content.map(|content| (name.into(), Object { content, written_at })));
    }
}

/// The result of a request that did not reach the bucket, or whose response was lost.
pub fn unavailable(request: &BucketRequest) -> BucketResult {
    Err(BucketError::new(BucketErrorKind::Unavailable, request.name(), "simulated failure"))
}

fn list(objects: &BTreeMap<Box<str>, Object>, folder: &str) -> Vec<ListedObject> {
    let prefix = format!("{folder}/");
    let listed = objects.iter().filter_map(|(name, object)| {
        let name = name.strip_prefix(&prefix)?;
        if let Some(slash) = name.find('/') {
            return Some(ListedObject { name: name[..=slash].into(), bytes: 0, written_at: 0 });
        }
        let (bytes, written_at) = (object.content.len() as u64, object.written_at.0);
        Some(ListedObject { name: name.into(), bytes, written_at })
    });
    // Object stores do not guarantee any listing order.
    let mut listed: Vec<_> = listed.rev().collect();
    listed.dedup();
    listed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulated_bucket_obeys_all_requests() {
        let bucket = SimBucket::default();
        corelog_testkit::bucket::check_requests(|request| bucket.execute(&request, Wall(0)));
    }
}
