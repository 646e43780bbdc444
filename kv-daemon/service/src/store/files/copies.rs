//! The answer that another node sends has copies of values. This node usually has the same values in
//! its files, and then need not keep the copies while its client reads the answer.

use kv_api::transaction::Query;

use super::Value;
use crate::reference::{REFERENCE_BIT, Records, Reference};
use crate::request::{Answer, Request};
use crate::store::Store;
use crate::store::transaction::RANGE_KEYS_MAX;

/// Replaces the values above `length_max` in the answer to a transaction by the store's references,
/// as far as it has them. Hashes these values.
pub fn replace_copies(store: &Store, request: &Request, answer: &mut Answer, length_max: usize) {
    let (Some(command), Answer::Transaction(result), Some(layout)) =
        (request.transaction(), answer, store.layout())
    else {
        return;
    };
    let revision = result.revision.checked_sub(1);

    let queries = command.key_ranges().into_iter().map(|it| Query { revision, ..Query::of(it) });
    let queries = Vec::from_iter(queries);
    let values = queries.iter().flat_map(|query| store.values_of(query)).take(RANGE_KEYS_MAX);
    let references = Vec::from_iter(values.filter_map(|value| match value {
        Value::Reference(ids) if length_max < value.length() => Some(ids),
        _ => None,
    }));
    result.for_each_record(&mut |record| {
        if record.is_reference() || record.value.len() <= length_max {
            return;
        }
        let ids = layout.stored_form(Value::Inline(&record.value)).into_owned();
        if let Some(reference) = references.iter().find(|it| it[..] == ids[..]) {
            record.value = (*reference).clone();
            record.version |= REFERENCE_BIT;
        }
    });
}
