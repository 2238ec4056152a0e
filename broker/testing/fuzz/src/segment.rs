//! Fuzzes recovery from damaged lane files. Recovery must terminate, the log must not serve invalid data, and a second
//! recovery must have the same result.
//!
//! The input modifies a directory that a log has written. Its first byte selects whether that directory has a redo
//! journal, and whether checksums are corrected afterwards. Accidental corruption would never do that, but it lets the
//! fuzzer get past the checks.

use std::rc::Rc;
use std::sync::Arc;

use corelog_log::Retention;
use corelog_protocol::checksum::{Crc, crc32c};
use corelog_protocol::ids::PartitionId;
use corelog_sim::disk::Image;
use corelog_sim::sweep::cow::CowImage;
use corelog_sim::sweep::life::Life;
use corelog_sim::sweep::rig::small_config;
use corelog_sim::sweep::survey::Surveyor;
use corelog_sim::sweep::workloads::crashed_with_journal;

use crate::protocol::{declared_body_len, repair_entries};
use crate::tape::{Script, Tape};

const BLOCK: usize = 4096;
const CHANGES_MAX: usize = 16;

/// A directory that a log has written.
struct Base {
    image: Image,
    surveyor: Surveyor,
}

fn base(has_journal: bool) -> Rc<Base> {
    thread_local! {
        static BASES: [Rc<Base>; 2] = [segments(), crashed_with_journal(7)].map(|life| {
            let life = life.expect("an honest life of a log");
            Rc::new(Base { image: life.rig.disk.settled(), surveyor: life.end("fuzz").surveyor })
        });
    }
    BASES.with(|bases| Rc::clone(&bases[usize::from(has_journal)]))
}

/// Writes sealed segments with footers, an active segment and a prepared one.
fn segments() -> Result<Life, String> {
    let ids = [PartitionId(21), PartitionId(22)];
    let partitions = ids.map(|id| (id, Retention::default())).to_vec();
    let mut life = Life::begin(small_config(), partitions, 7).recovered()?;
    let mut number = 0;
    while life.rig.reported.rolls < 2 {
        number += 1;
        life.append_patiently(ids[number % 2], 2, [60, 3_000][number % 2])?;
        if number % 5 == 0 {
            // May be rejected when the pipeline is full. One entry fewer does no harm.
            let _ = life.append_state(ids[0], 50);
        }
        life.go_on(3);
    }
    life.append_patiently(ids[0], 1, 100)?;
    life.idle()?;
    Ok(life)
}

/// Runs one input.
pub fn run(input: &[u8]) {
    let mut tape = Tape::new(input);
    let options = tape.u8();
    let (is_repaired, base) = (options & 1 != 0, base(options & 2 != 0));
    let mut image = base.image.clone();
    for _ in 0..CHANGES_MAX {
        if tape.is_over() {
            break;
        }
        change(&mut image, &mut tape);
    }
    if is_repaired {
        image.files.values_mut().for_each(|bytes| repair_segment(&mut Arc::make_mut(bytes)[..]));
    }
    let image = CowImage::from(image);
    let mut rig = base.surveyor.boot(&image, 1);
    if let Err(violation) = rig.recover() {
        // Refusing to start is also a valid result.
        assert!(rig.reported.failed.is_some(), "{violation}");
        return;
    }
    let checked = if is_repaired {
        base.surveyor.look(&image, 1).map(drop)
    } else {
        base.surveyor.survey(&image, 1).map(drop)
    };
    checked.unwrap_or_else(|violation| panic!("{violation}"));
}

fn change(image: &mut Image, tape: &mut Tape<'_>) {
    let what = tape.u8();
    let file = tape.below(image.files.len());
    let Some(bytes) = image.files.values_mut().nth(file).map(Arc::make_mut) else { return };
    let at = match bytes.len() {
        0 => return,
        len => tape.u32() as usize % len,
    };
    match what % 6 {
        0 => overwrite(bytes, at, tape.bytes()),
        1 => bytes[at] ^= tape.u8(),
        2 => {
            let end = (at + usize::from(tape.u16())).min(bytes.len());
            bytes[at..end].fill(0);
        }
        // Copies a block to another position, like a misdirected write.
        3 => {
            let block = bytes[at - at % BLOCK..].iter().copied().take(BLOCK).collect::<Vec<_>>();
            let (file, at) = (tape.below(image.files.len()), usize::from(tape.u8()) * BLOCK);
            if let Some(target) = image.files.values_mut().nth(file).map(Arc::make_mut) {
                overwrite(target, at, &block);
            }
        }
        4 => {
            let value = tape.u64().to_le_bytes();
            overwrite(bytes, at - at % 8, &value);
        }
        _ => {
            // File lengths stay multiples of the block size, as on a real disk.
            bytes.truncate(at - at % BLOCK);
        }
    }
}

fn overwrite(target: &mut [u8], at: usize, bytes: &[u8]) {
    let Some(target) = target.get_mut(at..) else { return };
    let len = target.len().min(bytes.len());
    target[..len].copy_from_slice(&bytes[..len]);
}

/// Corrects the checksums of headers, write groups, entries, the footer and journal tables.
fn repair_segment(bytes: &mut [u8]) {
    for block in 0..bytes.len() / BLOCK {
        let rest = &mut bytes[block * BLOCK..];
        if rest.starts_with(b"CRLGSEGM") {
            let crc = crc32c(&rest[..124]);
            rest[124..128].copy_from_slice(&crc.to_le_bytes());
        } else if rest.starts_with(b"CRLC") {
            repair_commit(rest);
        } else if rest.starts_with(b"CRLR") {
            repair_journal_table(rest);
        }
    }
    let Some(at) = bytes.len().checked_sub(64) else { return };
    if bytes[at..].starts_with(b"CRLGFOOT") {
        let field = |from: usize| {
            let mut field = [0; 8];
            field.copy_from_slice(&bytes[at + from..at + from + 8]);
            usize::try_from(u64::from_le_bytes(field)).unwrap_or(usize::MAX)
        };
        let (start, len) = (field(32), field(40));
        if let Some(image) = bytes.get(start..start.saturating_add(len)) {
            let crc = crc32c(image);
            bytes[at + 12..at + 16].copy_from_slice(&crc.to_le_bytes());
        }
        let crc = crc32c(&bytes[at..at + 60]);
        bytes[at + 60..].copy_from_slice(&crc.to_le_bytes());
    }
}

fn repair_journal_table(rest: &mut [u8]) {
    let rows = u32::from_le_bytes([rest[44], rest[45], rest[46], rest[47]]) as usize;
    let Some(table) = rest.get_mut(..48 + rows * 84) else { return };
    for row in table[48..].as_chunks_mut::<84>().0 {
        repair_commit_header(&mut row[20..]);
    }
    let crc = crc32c(&table[8..]);
    table[4..8].copy_from_slice(&crc.to_le_bytes());
}

fn repair_commit(rest: &mut [u8]) {
    let length = u32::from_le_bytes([rest[32], rest[33], rest[34], rest[35]]) as usize;
    let end = length.clamp(64, rest.len());
    repair_entries(&mut rest[64..end]);
    // The digest covers the checksums of the entry headers, in order.
    let mut digest = Crc::new();
    let mut at = 64_usize;
    let count = u32::from_le_bytes([rest[36], rest[37], rest[38], rest[39]]);
    for _ in 0..count {
        let Some(header) = rest.get(at..at.saturating_add(64)) else { break };
        digest.update(&header[4..8]);
        let body = declared_body_len(header);
        at = at.saturating_add(64 + body.next_multiple_of(8));
    }
    rest[56..60].copy_from_slice(&digest.value().to_le_bytes());
    repair_commit_header(rest);
}

fn repair_commit_header(rest: &mut [u8]) {
    let mut crc = Crc::new();
    crc.update(&rest[..4]);
    crc.update(&rest[8..64]);
    rest[4..8].copy_from_slice(&crc.value().to_le_bytes());
}

/// One change of each kind, with and without corrected checksums.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let start = |repaired, what: u8, file: u8, at| {
        Script::default().numbers(&[repaired, what, file]).u32(at)
    };
    let mut seeds = Vec::new();
    for repaired in 0..2 {
        seeds.push(start(repaired, 0, 0, 8192).bytes(b"not a commit").0);
        seeds.push(start(repaired, 1, 1, 8192 + 40).numbers(&[0xff]).0);
        seeds.push(start(repaired, 2, 0, 12_288).u16(4096).0);
        seeds.push(start(repaired, 3, 0, 8192).numbers(&[1, 3]).0);
        seeds.push(start(repaired, 4, 0, 8192 + 48).u64(1 << 61).0);
        seeds.push(start(repaired, 5, 1, 20_000).0);
    }
    // The journal is the last file. Each of its blocks begins with a table.
    for (block, field) in (0..16).zip([16, 24, 32, 40, 56, 64, 92, 100].into_iter().cycle()) {
        seeds.push(start(2 + block as u8 % 2, 4, 6, block * 4096 + field).u64(1 << 13).0);
    }
    seeds
}
