//! Tests the hash against upstream's vectors, and the edge cases of partition arithmetic.

use proptest::prelude::*;
use xxhash_rust::xxh3::xxh3_64;

use crate::{HashSpec, PartitionBits, PartitionId, key_hash, key_tag};

const DOCUMENT: &str = include_str!("../../../docs/ring-format.md");

/// Returns the buffer of XXH3's own sanity test.
fn sanity_buffer(length: usize) -> Vec<u8> {
    let mut generator = 2_654_435_761_u64;
    let mut next = || {
        let byte = (generator >> 56) as u8;
        generator = generator.wrapping_mul(11_400_714_785_074_694_797);
        byte
    };
    (0..length).map(|_| next()).collect()
}

#[test]
fn the_hash_function_is_xxh3_64() {
    let vectors = [
        (0, 0x2D06_8005_38D3_94C2),
        (1, 0xC44B_DFF4_074E_ECDB),
        (6, 0x27B5_6A84_CD2D_7325),
        (12, 0xA713_DAF0_DFBB_77E7),
        (24, 0xA3FE_70BF_9D35_10EB),
        (48, 0x397D_A259_ECBA_1F11),
        (195, 0xCD94_217E_E362_EC3A),
        (512, 0x617E_4959_9013_CB6B),
        (2048, 0xDD59_E2C3_A5F0_38E0),
    ];
    for (length, expected) in vectors {
        assert_eq!(xxh3_64(&sanity_buffer(length)), expected, "length {length}");
    }
}

#[test]
fn the_documented_keys_have_the_documented_hashes() {
    for (key, hashed, hash) in [
        (&b"user7"[..], &b"user7"[..], 0x9868_e629_98f8_7bbc),
        (b"{user7}/cart", b"user7", 0x9868_e629_98f8_7bbc),
        (b"v1/{user7}", b"user7", 0x9868_e629_98f8_7bbc),
        (b"{}", b"{}", 0x1349_cde1_2770_5c16),
        (b"{}{a}", b"{}{a}", 0xa2f8_a871_3f8a_6cef),
        (b"{a", b"{a", 0xe4a9_ab0c_4204_61cf),
        (b"a}b{c}", b"c", 0x8c40_219a_46b9_f81b),
        (b"{{a}}", b"{a", 0xe4a9_ab0c_4204_61cf),
        (b"{a}{b}", b"a", 0xe6c6_32b6_1e96_4e1f),
        (b"}{", b"}{", 0x890f_cee2_e312_fd66),
        (b"{\0}", b"\0", 0xc44b_dff4_074e_ecdb),
        (b"\xff{\xfe\x80}\0", b"\xfe\x80", 0xf699_d534_ff63_14f1),
    ] {
        let name = key.escape_ascii();
        assert_eq!(key_tag(key), (hashed != key).then_some(hashed), "{name}");
        assert_eq!(key_hash(key), hash, "{name}");
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let row = format!("| `{}` | `{}` | {hash:016x} |", hex(key), hex(hashed));
        assert!(DOCUMENT.contains(&row), "docs/ring-format.md lacks {row}");
    }
}

#[test]
fn the_checksum_is_xxh3_128() {
    let empty = crate::Checksum::of(b"");
    assert_eq!(empty.to_string(), "99aa06d3014798d86001c324468d497f");
}

#[test]
fn one_partition_holds_every_hash() {
    let bits = PartitionBits::new(0).unwrap();
    assert_eq!(bits.count(), 1);
    for hash in [0, 1, u64::MAX] {
        assert_eq!(bits.partition_of(hash), PartitionId::new(0));
    }
    assert_eq!(bits.last_hash(PartitionId::new(0)), u64::MAX);
}

#[test]
fn partitions_cover_the_hash_space_without_gap_or_overlap() {
    for bits in 0..=PartitionBits::MAX {
        let bits = PartitionBits::new(bits).unwrap();
        let mut first = 0_u64;
        for partition in bits.partitions() {
            let last = bits.last_hash(partition);
            assert_eq!(bits.partition_of(first), partition);
            assert_eq!(bits.partition_of(last), partition);
            first = last.wrapping_add(1);
        }
        assert_eq!(first, 0, "the last partition ends with the hash space");
        assert_eq!(bits.partition(bits.count()), None);
        assert_eq!(PartitionBits::from_count(bits.count()), Ok(bits));
    }
    assert!(PartitionBits::new(17).is_err());
    assert!(PartitionBits::from_count(0).is_err());
    assert!(PartitionBits::from_count(1000).is_err());
    assert!(PartitionBits::from_count(1 << 17).is_err());
}

#[test]
fn an_unsupported_hash_is_rejected_and_named_in_the_error() {
    let other = HashSpec { algorithm: "murmur3".into(), ..HashSpec::CURRENT };
    let error = other.ensure_supported().unwrap_err().to_string();
    assert!(error.contains("murmur3") && error.contains("xxh3-64"), "{error}");
    assert_eq!(HashSpec::CURRENT.ensure_supported(), Ok(()));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn keys_with_one_tag_share_a_partition(
        tag in "[^}]{1,20}",
        before in proptest::collection::vec("[^{]{0,10}", 2),
        after in proptest::collection::vec(any::<Vec<u8>>(), 2),
    ) {
        let key = |number: usize| {
            [before[number].as_bytes(), b"{", tag.as_bytes(), b"}", &after[number]].concat()
        };
        let (one, other) = (key(0), key(1));
        prop_assert_eq!(key_tag(&one), Some(tag.as_bytes()));
        let bits = PartitionBits::new(PartitionBits::MAX).unwrap();
        prop_assert_eq!(bits.partition_of(key_hash(&one)), bits.partition_of(key_hash(&other)));
    }

    /// Keys without a tag have the same hash as under hash version 1.
    #[test]
    fn a_key_without_both_braces_is_hashed_whole(
        mut key in any::<Vec<u8>>(),
        missing in prop::sample::select(b"{}".to_vec()),
    ) {
        key.retain(|byte| *byte != missing);
        prop_assert_eq!(key_hash(&key), xxh3_64(&key));
    }
}
