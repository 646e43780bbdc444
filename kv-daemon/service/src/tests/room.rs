//! The order of many changes at a quota, beside a plain count.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::call::room::{Effect, Limit, Size, order};

fn any_size() -> impl Strategy<Value = Option<Size>> {
    proptest::option::of((0..600usize).prop_map(|value_bytes| Size { value_bytes, has_ttl: false }))
}

fn effect(key: String, old: Option<Size>, new: Option<Size>) -> Effect {
    Effect { key: key.into(), old, new }
}

proptest! {
    #[test]
    fn a_result_that_fits_has_an_order_that_deletes_no_earlier_than_it_must(
        sizes in vec((any_size(), any_size()), 0..20),
        limit in 1..6000i64,
    ) {
        let keys = (0..).map(|it| format!("{}{it:02}", ["a/", "a/", "b/"][it % 3]));
        let effects = Vec::from_iter(keys.zip(sizes).map(|(key, it)| effect(key, it.0, it.1)));
        let charge = |it: &Effect, size: Option<Size>| {
            size.filter(|_| it.key.starts_with(b"a/")).map_or(0, |it| 204 + it.value_bytes as i64)
        };
        let growth = |it: &usize| charge(&effects[*it], effects[*it].new) - charge(&effects[*it], effects[*it].old);
        let need = |batch: &[usize]| batch.iter().map(|it| growth(it).max(0)).sum::<i64>();
        let mut used: i64 = effects.iter().map(|it| charge(it, it.old)).sum();
        let all = Vec::from_iter(0..effects.len());
        let fits = need(&all) == 0 || used + all.iter().map(growth).sum::<i64>() <= limit;

        let limits = [Limit::of_prefix(Bytes::from("a/"), used as u64, limit as u64, 200)];
        let batches = order(&limits, &effects, (3, 1000));
        prop_assert_eq!(batches.is_ok(), fits);
        let Ok(batches) = batches else { return Ok(()) };
        let mut last_delete = None;
        for batch in &batches {
            if need(batch) != 0 {
                prop_assert!(used + need(batch) <= limit);
                prop_assert!(last_delete.take().is_none_or(|it| limit < used - growth(it) + need(batch)));
            }
            used += batch.iter().map(growth).sum::<i64>();
            last_delete = batch.last().filter(|it| effects[**it].new.is_none());
        }
        let mut made = batches.concat();
        made.sort_unstable();
        prop_assert_eq!(made, all);
    }
}

#[test]
fn a_time_to_live_counts_for_a_prefix() {
    let size = |has_ttl| Some(Size { value_bytes: 0, has_ttl });
    for ([old, new], fits) in [([false, true], false), ([true, true], true)] {
        let effects = [effect("a".into(), None, size(new)), effect("b".into(), size(old), None)];
        let limits = [Limit::of_prefix(Bytes::new(), 1000, 1000, 200)];
        assert_eq!(order(&limits, &effects, (9, 999)).ok(), fits.then(|| vec![vec![1], vec![0]]));
    }
}

#[test]
fn a_cluster_needs_room_for_a_new_value_beside_the_old_one() {
    let size = |value_bytes| Some(Size { value_bytes, has_ttl: false });
    let effects = ["a", "b"].map(|it| effect(it.into(), size(98), size(99)));
    for (limit, due) in
        [(1601, Ok(vec![vec![0, 1]])), (1302, Ok(vec![vec![0], vec![1]])), (1301, Err(0))]
    {
        let limits = Vec::from_iter(Limit::of_cluster(&[(1000, limit)], 200));
        assert_eq!(order(&limits, &effects, (9, 999)), due);
    }
}
