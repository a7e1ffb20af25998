//! Checks of the manual that the link checker does not make.

use std::fs;
use std::path::Path;

#[test]
fn the_adr_index_lists_every_record_with_its_title() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .map(|parent| parent.join("docs/adr"))
        .find(|path| path.is_dir())
        .expect("the repository has docs/adr");
    let read = |name: &str| fs::read_to_string(directory.join(name)).expect("the page is readable");

    let mut names: Vec<String> = fs::read_dir(&directory)
        .expect("the directory is readable")
        .map(|entry| entry.expect("the entry is readable").file_name())
        .map(|name| name.to_string_lossy().into_owned())
        .filter(|name| name.ends_with(".md") && name != "README.md")
        .collect();
    names.sort();
    let expected: Vec<String> = names
        .iter()
        .map(|name| {
            let record = read(name);
            let heading = record.lines().next().and_then(|line| line.strip_prefix("# "));
            let (number, title) = heading
                .and_then(|heading| heading.split_once(". "))
                .unwrap_or_else(|| panic!("{name} does not start with `# NUMBER. TITLE`"));
            format!("| {number} | [{title}]({name}) |")
        })
        .collect();

    let index = read("README.md");
    let rows: Vec<&str> = index.lines().filter(|line| line.ends_with(".md) |")).collect();
    assert_eq!(rows, expected, "docs/adr/README.md needs one row for each record, in order");
}
