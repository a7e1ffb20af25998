use super::*;

const GIB: u64 = 1 << 30;
const PHYSICAL: (u64, MemorySource) = (16 * GIB, MemorySource::Physical);
const LIMITED: (u64, MemorySource) = (GIB, MemorySource::Cgroup);
const ONE_GIB: &str = "1073741824\n";
const TWO_GIB: &str = "2147483648\n";
const V1_UNLIMITED: &str = "9223372036854771712\n";
const V2_MOUNT: &str = "30 24 0:26 / /cg rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

fn v1_mount(root: &str) -> String {
    format!(
        "37 36 0:33 / /cpu rw - cgroup cgroup rw,cpu\n\
         40 36 0:36 {root} /cg rw - cgroup cgroup rw,memory\n\
         46 36 0:42 / /unified rw - cgroup2 cgroup2 rw\n"
    )
}

/// Detects the memory limit on a machine with 16 GiB.
fn detect(cgroup: &str, mounts: &str, files: &[(&str, &str)]) -> (u64, MemorySource) {
    let process = [
        ("/proc/meminfo", "MemTotal:       16777216 kB\nMemFree:  1 kB\n"),
        ("/proc/self/cgroup", cgroup),
        ("/proc/self/mountinfo", mounts),
    ];
    memory(&|path| {
        let found = process.iter().chain(files).find(|(name, _)| Path::new(name) == path);
        found.map(|(_, text)| (*text).to_owned())
    })
}

#[test]
fn the_lowest_v2_limit_on_the_path_applies() {
    let check = |files: &[(&str, &str)]| detect("0::/a/b\n", V2_MOUNT, files);
    assert_eq!(check(&[("/cg/a/b/memory.max", "max\n")]), PHYSICAL);
    assert_eq!(check(&[("/cg/a/b/memory.max", ONE_GIB), ("/cg/a/memory.max", TWO_GIB)]), LIMITED);
    assert_eq!(check(&[("/cg/a/b/memory.max", TWO_GIB), ("/cg/a/memory.max", ONE_GIB)]), LIMITED);
    assert_eq!(check(&[("/cg/a/memory.max", ONE_GIB)]), LIMITED, "b has no memory controller");
    assert_eq!(check(&[("/cg/a/memory.max", TWO_GIB), ("/cg/a/memory.high", ONE_GIB)]), LIMITED);
    assert_eq!(check(&[("/cg/a/c/memory.max", ONE_GIB), ("/memory.max", ONE_GIB)]), PHYSICAL);
}

#[test]
fn the_lowest_v1_limit_on_the_path_applies() {
    let check = |files: &[(&str, &str)]| {
        detect("5:cpu:/other\n4:memory:/a/b\n0::/\n", &v1_mount("/"), files)
    };
    let own = "/cg/a/b/memory.limit_in_bytes";
    assert_eq!(check(&[(own, V1_UNLIMITED)]), PHYSICAL);
    assert_eq!(check(&[(own, ONE_GIB)]), LIMITED);
    assert_eq!(check(&[(own, V1_UNLIMITED), ("/cg/a/memory.limit_in_bytes", ONE_GIB)]), LIMITED);
}

#[test]
fn a_container_finds_its_limit_although_its_cgroup_path_is_not_mounted() {
    let (v1, v2) = ([("/cg/memory.limit_in_bytes", ONE_GIB)], [("/cg/memory.max", ONE_GIB)]);
    for root in ["/docker/1f", "/", "/elsewhere"] {
        assert_eq!(detect("4:memory:/docker/1f\n", &v1_mount(root), &v1), LIMITED, "{root}");
    }
    for cgroup in ["0::/\n", "0::/docker/1f\n", "0::/../sibling\n"] {
        assert_eq!(detect(cgroup, V2_MOUNT, &v2), LIMITED, "{cgroup}");
    }
    let nested = [("/cg/inner/memory.limit_in_bytes", ONE_GIB)];
    assert_eq!(detect("4:memory:/a\\x2db/inner\n", &v1_mount("/a\\134x2db"), &nested), LIMITED);
    let hidden_parent = [
        ("/cg/memory.limit_in_bytes", V1_UNLIMITED),
        ("/cg/memory.stat", "cache 0\nhierarchical_memory_limit 1073741824\n"),
    ];
    assert_eq!(detect("4:memory:/task/1f\n", &v1_mount("/task/1f"), &hidden_parent), LIMITED);
}

#[test]
fn missing_and_malformed_files_impose_no_limit() {
    assert_eq!(memory(&|_| None), (4 * GIB, MemorySource::Assumed));
    assert_eq!(detect("garbage", "- - -\n1 - cgroup2 a b\n", &[]), PHYSICAL);
    assert_eq!(detect("0::/\n", V2_MOUNT, &[("/cg/memory.max", "-1")]), PHYSICAL);
}
