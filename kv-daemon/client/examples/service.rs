//! A service that registers itself, elects a leader among its instances, and follows its configuration.
//! Run each instance with `cargo run -p kv-client --example service -- NAME 127.0.0.1:8001`.

use std::time::Duration;

use kv_client::{Client, Error, Settings, Update};

const TTL: Duration = Duration::from_secs(10);

#[tokio::main]
#[expect(clippy::print_stdout, reason = "it shows what it does")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [_, name, server] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: service NAME SERVER".into());
    };
    run(&Client::new(Settings::new(vec![server.parse()?])), name, &|line| println!("{line}")).await
}

/// Reports each step to `say`.
pub async fn run(client: &Client, name: &str, say: &(impl Fn(String) + Sync)) -> ! {
    loop {
        let (Ok(why) | Err(why)) = tokio::select! {
            loss = register(client, name) => loss,
            loss = lead(client, say) => loss,
            error = follow_configuration(client, say) => error,
        };
        say(format!("starting over: {why}"));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn register(client: &Client, name: &str) -> Result<Error, Error> {
    let key = format!("services/{name}");
    let lease = client.hold_lease(key.as_bytes(), TTL).await?;
    client.put(key.as_bytes(), "running", &lease).await?;
    Ok(lease.lost().await)
}

async fn lead(client: &Client, say: &impl Fn(String)) -> Result<Error, Error> {
    let lock = client.lock("leader", TTL).await?;
    say(format!("leading with the fencing number {}", lock.fence()));
    Ok(lock.lost().await)
}

async fn follow_configuration(client: &Client, say: &impl Fn(String)) -> Result<Error, Error> {
    let mut configuration = client.follow(b"config/");
    loop {
        say(match configuration.next().await? {
            Update::Reset(items) => format!("{} settings", items.len()),
            Update::Put(item) => format!("{:?} is {:?}", item.key, item.record.value),
            Update::Delete(key) => format!("{key:?} is gone"),
        });
    }
}
