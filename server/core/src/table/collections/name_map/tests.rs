use std::collections::BTreeMap;

use lockstep_wire::rng::Rng;

use super::*;

/// Generates names with long, short or no common prefixes, names that are prefixes of each other, and
/// names with equal heads.
fn random_name(rng: &mut Rng) -> String {
    let number = rng.below(3_000);
    match rng.below(5) {
        0 => format!("/ls/jobs/{number}"),
        1 => format!("/ls/jobs/a-rather-long-way-before-names-differ/{number:08}"),
        2 => format!("/ls/ж{}/{number}", "ы".repeat(usize::try_from(number % 7).unwrap())),
        3 => "/ls/same/same/same".chars().take(usize::try_from(number % 19).unwrap()).collect(),
        _ => format!("/ls/{}", "x\0".repeat(usize::try_from(number % 12).unwrap())),
    }
}

fn assert_equal(names: &NameMap<u64>, expected: &BTreeMap<String, u64>) {
    assert_eq!(names.len(), expected.len());
    assert!(names.iter_from("").eq(expected.iter().map(|(name, value)| (name.as_str(), value))));
    depth(&names.root, true);
    assert_bounded(&names.root, "", None);
}

/// Asserts that every name in the subtree is in `low..high`.
fn assert_bounded<V>(node: &Node<V>, low: &str, high: Option<&str>) {
    let is_between = |name: &str| low <= name && high.is_none_or(|high| name < high);
    match node {
        Node::Leaf(rows) => (0..rows.len()).for_each(|index| assert!(is_between(rows.name(index)))),
        Node::Inner(rows) => {
            for index in 0..rows.len() {
                assert!(is_between(rows.name(index)));
                let next = (index + 1 < rows.len()).then(|| rows.name(index + 1)).or(high);
                assert_bounded(rows.value(index), rows.name(index), next);
            }
        }
    }
}

/// Returns the depth, asserting that it is uniform and that only the root is empty.
fn depth<V>(node: &Node<V>, is_root: bool) -> usize {
    assert!(is_root || node.len() > 0, "no node is empty");
    assert!(node.len() <= ROWS_MAX);
    match node {
        Node::Leaf(_) => 0,
        Node::Inner(rows) => {
            let depths: Vec<usize> = (0..rows.len()).map(|index| depth(rows.value(index), false)).collect();
            assert!(depths.windows(2).all(|pair| pair[0] == pair[1]), "{depths:?}");
            depths[0] + 1
        }
    }
}

#[test]
fn random_operations_match_btree_map() {
    let mut names = NameMap::new();
    let mut expected = BTreeMap::new();
    let mut rng = Rng::new(1);
    for round in 0..60_000_u64 {
        let name = random_name(&mut rng);
        // The map grows, shrinks to empty, and grows again.
        let is_growing = round % 30_000 < 14_000;
        if rng.below(8) < if is_growing { 6 } else { 1 } {
            if names.get(&name).is_none() {
                names.insert(&name, round);
                expected.insert(name, round);
            }
        } else if rng.below(2) == 0 {
            assert_eq!(names.remove(&name), expected.remove(&name), "{name:?}");
        } else {
            let first = expected.pop_first();
            assert_eq!(names.first().map(|(name, value)| (name.to_owned(), *value)), first);
            assert_eq!(names.remove_first(), first.map(|(_, value)| value));
        }
        let name = random_name(&mut rng);
        assert_eq!(names.get(&name), expected.get(&name), "{name:?}");
        if round % 64 == 0 {
            let from = expected.range(name.clone()..).map(|(name, value)| (name.as_str(), value));
            assert!(names.iter_from(&name).eq(from), "from {name:?}");
        }
        if round % 1_000 == 0 {
            assert_equal(&names, &expected);
        }
    }
    assert_equal(&names, &expected);
}

#[test]
fn sorted_inserts_fill_nodes() {
    let mut names = NameMap::new();
    let all: Vec<String> = (0..100_000).map(|number| format!("/ls/n/{number:06}")).collect();
    all.iter().for_each(|name| names.insert(name, 7_u64));
    assert_equal(&names, &all.iter().map(|name| (name.clone(), 7)).collect());
    assert_eq!(depth(&names.root, true), 2, "56 names per leaf, 56 leaves per inner node");
    let mut pushed = NameMap::new();
    all.iter().for_each(|name| pushed.push(name, 7_u64));
    assert_eq!(format!("{pushed:?}"), format!("{names:?}"));
}

#[test]
fn map_is_freed_incrementally() {
    let mut names = NameMap::new();
    for number in 0..10_000_u64 {
        names.insert(&format!("/ls/n/{}", number.wrapping_mul(7_919) % 10_000), number);
    }
    let mut slices = 1;
    while names.free_slice() {
        slices += 1;
    }
    assert!(slices >= 10_000 / ROWS_MAX, "{slices}");
    assert_eq!(names.iter_from("").next(), None);
    assert!(!NameMap::<u64>::new().free_slice());
}
