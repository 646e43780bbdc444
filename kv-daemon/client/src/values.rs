//! Values as JSON, and changes that depend on the present value.

use std::time::Instant;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::retry::{backoff, random_u64};
use crate::{Client, Error, Precondition, PutOptions, PutResult, ReadLevel, Record};

impl Client {
    /// The value of `key`, read linearizably and parsed as JSON; `None` if there is no such key.
    ///
    /// # Errors
    /// [`Error::Json`] if the value is no `T`. Otherwise the same as for [`Client::get`].
    pub async fn get_json<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, Error> {
        self.get(key, ReadLevel::Linearizable).await?.map(|it| parse(key, &it)).transpose()
    }

    /// Like [`Client::put`], with `value` as JSON.
    ///
    /// # Errors
    /// [`Error::Json`] if the value has no form in JSON. Otherwise the same as for [`Client::put`].
    pub async fn put_json<T: Serialize + ?Sized>(
        &self,
        key: &[u8],
        value: &T,
        options: impl Into<PutOptions>,
    ) -> Result<PutResult, Error> {
        self.put(key, serde_json::to_vec(value).map_err(about(key))?, options).await
    }

    /// Replaces the JSON value of `key` with what `change` makes of it, and returns the new value. If another
    /// client writes the key meanwhile, `change` is called again, so no update is lost. It gets `None` for a
    /// missing key. The key keeps its lease or time to live.
    ///
    /// ```no_run
    /// # async fn visit(client: &kv_client::Client) -> Result<u64, kv_client::Error> {
    /// client.update(b"visits", |count: Option<u64>| count.unwrap_or(0) + 1).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::ConditionFailed`] if other clients were faster until the timeout. Otherwise the same as for
    /// [`Client::get_json`] and [`Client::put_json`].
    pub async fn update<T: Serialize + DeserializeOwned>(
        &self,
        key: &[u8],
        mut change: impl FnMut(Option<T>) -> T,
    ) -> Result<T, Error> {
        let (started_at, mut round) = (Instant::now(), 0);
        loop {
            let record = self.get(key, ReadLevel::Linearizable).await?;
            let unchanged = record
                .as_ref()
                .map_or(Precondition::Absent, |it| Precondition::AtRevision(it.mod_revision));
            let value = change(record.map(|it| parse(key, &it)).transpose()?);
            let json = serde_json::to_vec(&value).map_err(about(key))?;
            match self.put_keeping_expiry(key, json, unchanged).await {
                Err(Error::ConditionFailed { .. })
                    if started_at.elapsed() < self.settings().timeout => {}
                result => return result.map(|_| value),
            }
            tokio::time::sleep(backoff(round, random_u64()) / 8).await;
            round += 1;
        }
    }
}

fn parse<T: DeserializeOwned>(key: &[u8], record: &Record) -> Result<T, Error> {
    serde_json::from_slice(&record.value).map_err(about(key))
}

fn about(key: &[u8]) -> impl Fn(serde_json::Error) -> Error {
    move |why| Error::Json(format!("the value of `{}`: {why}", String::from_utf8_lossy(key)))
}
