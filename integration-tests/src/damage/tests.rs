use clap::{Parser, ValueEnum};

use super::discard::KeyRange;
use super::*;

fn sequence(arguments: &str) -> Sequence {
    Sequence::parse_from(["damage"].into_iter().chain(arguments.split(' ')))
}

#[test]
fn every_sequence_of_the_default_length_has_every_scenario() {
    for seed in 0..100 {
        let faults = sequence(&format!("--seed {seed}")).choose_faults().unwrap();
        assert_eq!(faults.len(), 20);
        for scenario in Scenario::value_variants() {
            assert!(faults.iter().any(|fault| fault.scenario == *scenario), "{scenario:?}");
        }
    }
}

#[test]
fn the_printed_arguments_repeat_a_sequence() {
    let first = sequence("--faults 7 --file wal,blob --scenario one,late-mount --seed 3");
    let second = sequence(&first.to_string());
    assert_eq!(first.choose_faults().unwrap(), second.choose_faults().unwrap());
}

#[test]
fn only_a_discard_destroys_the_same_keys_on_all_nodes() {
    let whole_files = "--file blob,level0-table,wal --damage deletion,truncation,older-copy";
    assert!(sequence(&format!("--seed 1 --scenario all {whole_files}")).choose_faults().is_err());
}

#[test]
fn a_discarded_range_has_exactly_the_named_keys() {
    let keys_in = |text: &str| -> String {
        let range = KeyRange::parse(text).unwrap();
        ["a", "b", "c", "d"].into_iter().filter(|key| range.contains(key)).collect()
    };
    assert_eq!(keys_in(r#"keys after "a" through "c""#), "bc");
    assert_eq!(keys_in(r#"keys from "a" before "c""#), "ab");
    assert!(KeyRange::parse("all keys").is_err(), "one block does not hold all keys");
}
