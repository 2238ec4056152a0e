//! Permanent damage in the bucket: objects vanish, shrink or rot, and the store loses its latest writes.
//!
//! No checker tolerates a lost record, so when the faults end, the operator puts back the packs that contain evicted
//! records. That is only possible until a verification has declared the bucket intact. The operator also deletes a
//! stale claim that has taken the place of a lost one.

use std::collections::BTreeMap;

use bytes::Bytes;
use corelog_base::io::bucket::BucketRequest;
use corelog_remote_log::claim::Claim;

use super::World;
use crate::check::entries::entry_positions;
use crate::trace::Violation;

/// Time limit for all repairs, in ns. The cluster takes up to 20 s to confirm that its claim is lost.
const REPAIR_NANOS_MAX: u64 = 60_000_000_000;
const FAULTS_MAX: u32 = 6;
/// A fault hits one of this many newest objects of its kind, because most older ones are unused.
const RECENT_MAX: u64 = 6;
const KINDS: [&str; 9] =
    [".root", ".root", ".catalog", ".catalog", ".pack", ".pack", ".state", "points/", "claims/"];
const FIRST_CLAIM: &str = "claims/00000001";

#[derive(Debug, Default)]
pub(super) struct BucketDamage {
    /// The objects that the brokers have stored and not deleted, oldest first.
    written: Vec<Box<str>>,
    /// The original contents of the damaged packs.
    old_versions: BTreeMap<Box<str>, Bytes>,
    /// The metadata version at the last fault. Cleared once a later verification has passed.
    unverified: Option<u64>,
    count: u32,
    was_first_claim_damaged: bool,
}

impl BucketDamage {
    pub fn is_unverified(&self) -> bool {
        self.unverified.is_some()
    }
}

impl World {
    /// Called after the bucket has executed a request.
    pub(super) fn damage_bucket(&mut self, request: &BucketRequest) {
        let Some(period) = self.plan.bucket.and_then(|plan| plan.damage_period) else { return };
        self.end_bucket_damage();
        self.delete_stale_claim();

        let damage = &mut self.store.damage;
        match request {
            BucketRequest::Delete { names } => {
                damage.written.retain(|name| !names.contains(name));
                damage.old_versions.retain(|name, _| !names.contains(name));
            }
            BucketRequest::Put { name, .. } | BucketRequest::Create { name, .. }
                if !name.starts_with("probes/") =>
            {
                damage.written.push(name.clone());
                if !self.ending.has_begun()
                    && damage.count < FAULTS_MAX
                    && self.random.chance(1, period)
                {
                    damage.count += 1;
                    self.strike_bucket();
                }
            }
            _ => {}
        }
    }

    /// `since` is the time at which the faults ended.
    pub(super) fn awaits_bucket_repair(&mut self, since: u64) -> bool {
        let is_damaged = self.store.damage.is_unverified();
        if is_damaged && self.now > since + REPAIR_NANOS_MAX {
            let record = self.checks.commits.expired.state().bucket();
            self.violated(Violation::new(
                "liveness",
                format!("the bucket is not repaired: {record:?}"),
            ));
        }
        is_damaged
    }

    fn strike_bucket(&mut self) {
        let newest_first = self.store.damage.written.iter().rev().cloned();
        if self.random.chance(1, 5) {
            self.counts.one("fault bucket set back");
            let forgotten: Vec<_> =
                newest_first.take(1 + self.random.below(3 * RECENT_MAX) as usize).collect();
            return forgotten.iter().for_each(|name| self.replace_object(name, None));
        }

        let kind = KINDS[self.random.below(KINDS.len() as u64) as usize];
        let recent = newest_first.filter(|name| name.contains(kind));
        let Some(name) = recent.take(1 + self.random.below(RECENT_MAX) as usize).last() else {
            return;
        };
        let Some(content) = self.store.objects.content(&name).filter(|bytes| !bytes.is_empty())
        else {
            return;
        };

        let at = self.random.below(content.len() as u64) as usize;
        let mut rotten = content.to_vec();
        rotten[at] ^= 1;
        // A repair can correct one bit in a header, so it takes worse damage to hide where the next entry begins.
        if self.plan.has_forger && self.random.chance(2, 3) {
            let starts: Vec<_> = entry_positions(&content, 0).collect();
            let start = starts.get(self.random.below(starts.len() as u64 + 1) as usize);
            rotten.iter_mut().skip(*start.unwrap_or(&at)).take(16).for_each(|byte| *byte ^= 0x5a);
        }
        let damaged = match self.random.below(3) {
            0 => None,
            1 => Some(content.slice(..at)),
            _ => Some(rotten.into()),
        };
        self.counts.one("fault bucket object damaged");
        self.replace_object(&name, damaged);
    }

    fn replace_object(&mut self, name: &str, content: Option<Bytes>) {
        self.line(|| {
            format!(
                "bucket: {name} is damaged, and has {:?} bytes",
                content.as_ref().map(Bytes::len)
            )
        });
        let store = &mut self.store;
        store.points.excuse(store.objects.names("points/"));
        if let Some(old) = store.objects.content(name).filter(|_| name.ends_with(".pack")) {
            store.damage.old_versions.entry(name.into()).or_insert(old);
        }
        store.damage.was_first_claim_damaged |= name == FIRST_CLAIM;
        store.damage.unverified = Some(self.checks.commits.expired.state().version());
        store.objects.tamper(name, content);
    }

    fn end_bucket_damage(&mut self) {
        let commits = &self.checks.commits;
        let damage = &mut self.store.damage;
        let (Some(version), Some(record)) = (damage.unverified, commits.expired.state().bucket())
        else {
            return;
        };

        // A verification that stops at the missing claim has read nothing.
        if record.is_emptied() {
            damage.unverified = Some(commits.expired.state().version());
        }
        if record.inspections.verified_at > version && record.may_evict() {
            self.counts.one("damaged buckets verified");
            damage.unverified = None;
            damage.old_versions.clear();
        } else if self.ending.has_begun() {
            let needed = damage
                .old_versions
                .extract_if(.., |name, _| commits.bucket.has_evicted(name, &commits.expired));
            for (name, content) in needed {
                self.counts.one("packs put back");
                self.store.objects.tamper(&name, Some(content));
            }
        }
    }

    /// A request of a failed first attachment can arrive after the real claim was lost, and store a claim with another
    /// founder. The cluster must treat that claim as another cluster's, so it needs the operator.
    fn delete_stale_claim(&mut self) {
        if !self.ending.has_begun() || !self.store.damage.was_first_claim_damaged {
            return;
        }
        let Some(record) = self.checks.commits.expired.state().bucket() else { return };
        let Some(content) = self.store.objects.content(FIRST_CLAIM) else { return };

        let is_stale = |claim: Claim| record.generation > 0 && claim.founder != record.founder;
        if Claim::decode(1, &content).is_ok_and(is_stale) {
            self.counts.one("stale claims deleted");
            self.store.objects.tamper(FIRST_CLAIM, None);
        }
    }
}
