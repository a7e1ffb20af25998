//! Renamed settings are still accepted under their former names.

use super::{config, load_from};
use crate::config::Invocation;
use crate::config::declare::KEYS;
use crate::config::load::{flag, variable};

/// Each former name, its current name, and a TOML value that is not the default.
const RENAMED: &[(&str, &str, &str)] = &[
    ("bodies_bytes_max", "request_buffer_bytes", "'40MiB'"),
    ("answers_bytes_max", "response_buffer_bytes", "'40MiB'"),
    ("waiters_max", "long_polls_max", "7"),
    ("slow_request", "slow_request_threshold", "'7s'"),
    ("head_timeout", "header_timeout", "'7s'"),
    ("body_pause_max", "body_idle_timeout", "'7s'"),
    ("proposals_per_group_max", "queued_writes_max", "7"),
    ("reads_per_group_max", "queued_reads_max", "7"),
];

fn error(flags: &[&str], variables: &[(&str, &str)], file: Option<&str>) -> String {
    let error = load_from(flags, variables, file).expect_err("the configuration is invalid");
    assert_eq!(error.exit_code(), 2, "{error}");
    error.to_string()
}

#[test]
fn every_alias_is_tested() {
    let declared: Vec<_> = KEYS.iter().filter_map(|key| Some((key.alias?, key.name))).collect();
    let tested: Vec<_> = RENAMED.iter().map(|(old, new, _)| (*old, *new)).collect();
    assert_eq!(declared, tested);
}

#[test]
fn both_names_work_as_flag_variable_and_key() {
    for (old, new, value) in RENAMED {
        let text = value.trim_matches('\'');
        let expected = config(&[&flag(new), text], &[], None);
        assert_ne!(expected, config(&[], &[], None), "{new}");
        for name in [old, new] {
            assert_eq!(config(&[&flag(name), text], &[], None), expected, "{name}");
            assert_eq!(config(&[], &[(&variable(name), text)], None), expected, "{name}");
            assert_eq!(config(&[], &[], Some(&format!("{name} = {value}"))), expected, "{name}");
        }
    }
}

#[test]
fn both_names_in_one_source_are_an_error_that_names_them() {
    for (old, new, value) in RENAMED {
        let text = value.trim_matches('\'');
        let expected = |place: &str, old: &str, new: &str| {
            format!("{place}: both {new} and its former name {old} are set; use only {new}")
        };
        let (old_flag, new_flag) = (flag(old), flag(new));
        assert_eq!(
            error(&[&old_flag, text, &new_flag, text], &[], None),
            expected("command line", &old_flag, &new_flag)
        );
        let (old_variable, new_variable) = (variable(old), variable(new));
        assert_eq!(
            error(&[], &[(&old_variable, text), (&new_variable, text)], None),
            expected("environment", &old_variable, &new_variable)
        );
        let file = format!("{old} = {value}\n{new} = {value}");
        assert_eq!(error(&[], &[], Some(&file)), expected("node.toml", old, new));
        // A flag that overrides the file does not hide the conflict.
        assert_eq!(error(&[&new_flag, text], &[], Some(&file)), expected("node.toml", old, new));
    }
}

#[test]
fn precedence_does_not_depend_on_the_name() {
    let old_flag = config(&["--waiters-max=1"], &[("KVNODE_LONG_POLLS_MAX", "2")], None);
    assert_eq!(old_flag.waiters_max, 1);
    let old_variable = config(&[], &[("KVNODE_WAITERS_MAX", "2")], Some("long_polls_max = 3"));
    assert_eq!(old_variable.waiters_max, 2);
    let old_key = config(&["--long-polls-max=1"], &[], Some("waiters_max = 3"));
    assert_eq!(old_key.waiters_max, 1);
}

#[test]
fn an_invalid_value_is_reported_under_the_name_that_was_given() {
    assert!(error(&["--waiters-max=x"], &[], None).starts_with("--waiters-max: "));
    assert!(error(&[], &[("KVNODE_WAITERS_MAX", "x")], None).starts_with("KVNODE_WAITERS_MAX: "));
    assert!(error(&[], &[], Some("waiters_max = 'x'")).starts_with("node.toml: waiters_max: "));
}

#[test]
fn the_help_and_the_printed_configuration_show_only_current_names() {
    let Ok(Invocation::Print(help)) = load_from(&["--help"], &[], None) else {
        panic!("--help prints nothing");
    };
    let printed = config(&[], &[], None).to_toml();
    for (old, new, _) in RENAMED {
        assert!(help.contains(&format!("{} ", flag(new))), "{new}");
        assert!(!help.contains(&format!("{} ", flag(old))), "{old}");
        assert!(printed.contains(&format!("\n{new} = ")), "{new}");
        assert!(!printed.contains(&format!("\n{old} = ")), "{old}");
    }
}
