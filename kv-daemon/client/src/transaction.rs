//! What [`Client::transaction`](crate::Client::transaction) takes and returns.
//!
//! ```no_run
//! use kv_client::transaction::{
//!     Command, Compare, KeyOrRange, Operation, Predicate, Relation, TransactionResult,
//! };
//! use kv_client::{Client, Error};
//!
//! /// Paints the light green if it is red, and reads it otherwise.
//! async fn switch(client: &Client) -> Result<TransactionResult, Error> {
//!     let is_red = Compare {
//!         keys: KeyOrRange::One("light".into()),
//!         predicate: Predicate::Value(Relation::Equal, "red".into()),
//!     };
//!     let command = Command {
//!         compares: vec![is_red],
//!         then: vec![Operation::Put { key: "light".into(), value: "green".into() }],
//!         otherwise: vec![Operation::Get("light".into())],
//!     };
//!     client.transaction(&command).await
//! }
//! ```

#[doc(inline)]
pub use kv_api::keys::{ListQuery, ListResult, ListShape, OperationResult, TransactionResult};
#[doc(inline)]
pub use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, RecordField, Relation,
};
#[doc(inline)]
pub use kv_api::transaction::{Query, SortBy};
