//! Tests startup on data directories that are new, known, foreign, copied or outdated.

use super::*;
use crate::fatal::FatalReason;
use crate::identity::{FILE, increase_age};

fn identity_of(
    paths: &[PathBuf],
    expected: Expected,
    random: impl FnMut() -> u128,
) -> Result<Identity, StartError> {
    establish(paths, expected, random).map(|(identity, _)| identity)
}

fn numbered(paths: &[PathBuf]) -> Directories {
    Directories(paths.iter().cloned().map(Some).collect())
}

fn numbers() -> impl FnMut() -> u128 {
    let mut last = 0;
    move || {
        last += 1;
        last
    }
}

fn folders(count: usize) -> (tempfile::TempDir, Vec<PathBuf>) {
    let root = tempfile::tempdir().expect("a folder");
    let paths: Vec<PathBuf> = (0..count).map(|i| root.path().join(i.to_string())).collect();
    for path in &paths {
        fs::create_dir(path).expect("a folder");
    }
    (root, paths)
}

#[test]
fn identity_is_created_at_first_start_and_kept() {
    let (_root, paths) = folders(2);
    let given = start_as(&paths, 0).expect("new");
    let mut later = numbers();
    later();
    let known = identity_of(&paths, Expected::default(), later).expect("known");
    assert_eq!(known, given);
}

#[test]
fn outdated_copy_of_a_directory_is_refused_unless_accepted() {
    let (_root, paths) = folders(2);
    let first = Expected { number: 1, ..Expected::default() };
    let mut identity = identity_of(&paths, first, numbers()).expect("new");
    let copy = fs::read(paths[1].join(FILE)).expect("written");
    increase_age(&numbered(&paths), &mut identity, 1).expect("older");
    assert_eq!(identity.age, 2);
    // The broker stopped between updating the two directories, before it reported the new age.
    fs::write(paths[1].join(FILE), &copy).expect("written");
    let known = identity_of(&paths, first, numbers()).expect("known");
    assert_eq!(known, identity);
    increase_age(&numbered(&paths), &mut identity, 1).expect("older");
    fs::write(paths[1].join(FILE), &copy).expect("restored");
    let error = identity_of(&paths, first, numbers()).expect_err("a copy");
    assert!(matches!(&error, StartError::OutdatedCopy { path } if *path == paths[1]), "{error}");
    let accepted = identity_of(&paths, Expected { accepts_lost_files: true, ..first }, numbers())
        .expect("the operator says so");
    assert_eq!(accepted.age, identity.age, "no option makes a broker look newer");
    let known = identity_of(&paths, first, numbers()).expect("known");
    assert_eq!(known, accepted);
}

fn start_as(paths: &[PathBuf], number: u32) -> Result<Identity, StartError> {
    identity_of(paths, Expected { number, ..Expected::default() }, numbers())
}

#[test]
fn broker_number_is_fixed_once_the_cluster_has_registered_it() {
    let (_root, paths) = folders(2);
    let start = |number| start_as(&paths, number);
    start(3).expect("new, and by mistake");
    start(0).expect("without its settings, by another one");
    let mut identity = start(2).expect("the cluster has not registered the number");
    increase_age(&numbered(&paths), &mut identity, 2).expect("older");
    assert_eq!(start(2).expect("known"), identity);
    for other in [0, 1, 3] {
        let error = start(other).expect_err("another one's, or without its settings");
        assert!(error.to_string().contains("belongs to broker 2"), "{error}");
    }
}

/// Copies the identity's bytes into a new file, as a restore does.
fn copy_identity(from: &Path, to: &Path) {
    // File system clocks are coarse, so a file created immediately afterwards may have the same birth time.
    while identity::read(to).unwrap().is_none_or(|copy| copy.origin != Origin::Copy) {
        fs::create_dir_all(to.join(MANIFESTS)).unwrap();
        fs::copy(from.join(FILE), to.join("next")).unwrap();
        fs::rename(to.join("next"), to.join(FILE)).unwrap();
    }
}

#[test]
fn member_is_refused_on_copied_files_or_at_another_address_unless_it_has_moved() {
    let (_root, paths) = folders(2);
    let (original, copy) = paths.split_at(1);
    let here = Expected { number: 2, address: 7, ..Expected::default() };
    let mut identity = identity_of(original, here, numbers()).expect("new");
    increase_age(&numbered(original), &mut identity, 2).expect("registered");
    copy_identity(&original[0], &copy[0]);

    let elsewhere = Expected { address: 8, ..here };
    for (paths, expected) in [(copy, here), (original, elsewhere)] {
        let careless = Expected { accepts_lost_files: true, ..expected };
        let error = identity_of(paths, careless, numbers()).expect_err("a copy");
        assert!(matches!(error, StartError::CopyOfMember { broker: 2, .. }), "{error}");

        let moved = identity_of(paths, Expected { is_moved: true, ..expected }, numbers());
        assert_eq!(moved.expect("moved").age, identity.age);
        identity_of(paths, expected, numbers()).expect("the option is needed once");
    }
}

#[test]
fn copy_of_a_single_broker_starts() {
    let (_root, paths) = folders(2);
    let given = start_as(&paths[..1], 0).expect("new");
    copy_identity(&paths[0], &paths[1]);
    assert_eq!(start_as(&paths[1..], 0).expect("it calls no broker"), given);
}

#[test]
fn standalone_broker_can_only_become_broker_1() {
    let (_root, paths) = folders(1);
    let start = |number| start_as(&paths, number);
    start(0).expect("new");
    start(2).expect_err("there was no second one");
    let mut identity = start(1).expect("the first");
    start(0).expect("nobody knows of that yet");
    increase_age(&numbered(&paths), &mut identity, 1).expect("older");
    start(0).expect_err("its settings are forgotten");
}

#[test]
fn one_damaged_copy_is_tolerated_and_two_are_refused() {
    let (_root, paths) = folders(1);
    let given = start_as(&paths, 0).expect("new");
    let file = paths[0].join(FILE);
    let mut bytes = fs::read(&file).expect("written");
    bytes[20] ^= 1;
    fs::write(&file, &bytes).expect("damaged");
    let known = start_as(&paths, 0).expect("second copy");
    assert_eq!(known, given);
    bytes[identity::COPIES[1] as usize + 20] ^= 1;
    fs::write(&file, &bytes).expect("damaged");
    let error = start_as(&paths, 0).expect_err("both damaged");
    assert_eq!(error.reason(), FatalReason::IdentityDamaged);
}

#[test]
fn foreign_repeated_and_emptied_directories_are_refused() {
    let (_root, paths) = folders(2);
    start_as(&paths, 0).expect("new");

    let twice = vec![paths[0].clone(), paths[0].clone()];
    let reason = |result: Result<Identity, StartError>| result.expect_err("refused").reason();
    assert_eq!(reason(start_as(&twice, 0)), FatalReason::ForeignDirectory);
    let in_99 = Expected { cluster: Some(ClusterId(99)), ..Expected::default() };
    assert_eq!(reason(identity_of(&paths, in_99, numbers())), FatalReason::ForeignDirectory);

    let (_other_root, others) = folders(1);
    identity_of(&others, in_99, numbers()).expect("new");
    let mixed = vec![paths[0].clone(), others[0].clone()];
    assert_eq!(reason(start_as(&mixed, 0)), FatalReason::ForeignDirectory);

    fs::remove_file(paths[1].join(FILE)).expect("lost");
    assert_eq!(reason(start_as(&paths, 0)), FatalReason::ForeignDirectory);
}

#[test]
fn directories_keep_their_numbers_when_others_come_and_go() {
    let (_root, paths) = folders(4);
    let start = |list: &[usize], is_lost: bool| {
        let list: Vec<PathBuf> = list.iter().map(|at| paths[*at].clone()).collect();
        // Declaring a different disk lost does not abandon disk 1.
        let lost_disks = [if is_lost { 1 } else { 9 }].into_iter().collect();
        let expected = Expected { lost_disks, ..Expected::default() };
        establish(&list, expected, numbers()).map(|(_, directories)| directories)
    };
    let with = |list: &[Option<usize>]| {
        Directories(list.iter().map(|at| at.map(|at| paths[at].clone())).collect())
    };
    start(&[0, 1], false).expect("new");
    assert_eq!(start(&[0, 2, 1], false).expect("added"), with(&[Some(0), Some(1), Some(2)]));
    let replaced = start(&[0, 3, 2], false).expect_err("perhaps not mounted");
    assert!(matches!(replaced, StartError::DiskReplaced { disk: 1, .. }), "{replaced}");
    assert_eq!(
        start(&[0, 3, 2], true).expect("replaced"),
        with(&[Some(0), None, Some(2), Some(3)])
    );
    assert_eq!(start(&[0, 2], false).expect("taken away"), with(&[Some(0), None, Some(2), None]));
    assert_eq!(start(&[0, 1], false).expect("back again"), with(&[Some(0), Some(1), None, None]));
}

#[test]
fn outdated_copy_with_lanes_is_refused_also_after_a_start_without_it() {
    let (_root, paths) = folders(2);
    start_as(&paths, 0).expect("new");
    let mut identity = start_as(&paths[..1], 0).expect("taken away");
    for _ in 0..2 {
        increase_age(&numbered(&paths[..1]), &mut identity, 0).expect("older");
    }
    fs::create_dir_all(paths[1].join("lanes/1")).expect("a lane");
    let error = start_as(&paths, 0).expect_err("perhaps from a backup");
    assert!(matches!(error, StartError::OutdatedCopy { .. }), "{error}");
    fs::remove_dir(paths[1].join("lanes/1")).expect("drained");
    start_as(&paths, 0).expect("nothing on it can be outdated");
}

#[test]
fn metadata_follows_the_first_directory_and_its_disk_is_not_dropped_by_mistake() {
    let (_root, paths) = folders(2);
    start_as(&paths, 0).expect("new");
    fs::create_dir_all(paths[0].join("lanes/0")).expect("a folder");
    for file in ["lanes/0/00000000000000000001.seg", METADATA_MANIFEST] {
        fs::write(paths[0].join(file), file).expect("written");
    }
    let refused = start_as(&paths[1..], 0).expect_err("the only copy");
    assert!(matches!(refused, StartError::MetadataDiskMissing { disk: 0 }), "{refused}");
    let moved = start_as(&[paths[1].clone(), paths[0].clone()], 0).expect("in another order");
    assert_eq!(moved.metadata_directory, DirectoryId(1));
    assert_eq!(
        fs::read_to_string(paths[1].join(METADATA_MANIFEST)).expect("moved"),
        METADATA_MANIFEST
    );
    assert!(
        paths[1].join("lanes/0/00000000000000000001.seg").exists()
            && !paths[0].join("lanes/0").exists()
    );
    start_as(&paths[1..], 0).expect("no longer needed");
}

#[test]
fn interrupted_first_start_is_repeated() {
    let (_root, paths) = folders(2);
    let given = start_as(&paths, 0).expect("new");
    fs::remove_file(paths[0].join(FILE)).expect("not yet written");
    assert_eq!(start_as(&paths, 0).expect("anew"), given);
    fs::remove_file(paths[0].join(FILE)).expect("lost");
    fs::create_dir_all(paths[1].join("lanes/1")).expect("a lane");
    let error = start_as(&paths, 0).expect_err("not without the metadata");
    assert_eq!(error.reason(), FatalReason::ForeignDirectory);
}

#[test]
fn directory_with_nothing_but_its_identity_is_refused() {
    let (_root, paths) = folders(1);
    start_as(&paths, 0).expect("new");
    fs::remove_dir(paths[0].join(MANIFESTS)).expect("made with the identity");
    let error = start_as(&paths, 0).expect_err("refused");
    assert!(matches!(error, StartError::DataGone { .. }), "{error}");
}

#[test]
fn lanes_without_any_file_of_the_metadata_are_refused() {
    let (_root, paths) = folders(1);
    start_as(&paths, 0).expect("new");
    fs::write(paths[0].join("manifests/1.manifest"), []).expect("written");
    let error = start_as(&paths, 0).expect_err("refused");
    assert!(matches!(error, StartError::MetadataGone { .. }), "{error}");
}

#[test]
fn directory_with_data_but_no_identity_is_refused() {
    let (_root, paths) = folders(1);
    fs::create_dir_all(paths[0].join("lanes/1")).expect("a lane");
    let error = start_as(&paths, 0).expect_err("refused");
    assert_eq!(error.reason(), FatalReason::ForeignDirectory);
}
