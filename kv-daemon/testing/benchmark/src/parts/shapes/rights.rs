//! What the rights cost one node, with few and with many users. Each user has a role and a token.

use std::time::Instant;

use futures_util::future::try_join_all;
use hyper::Method;
use kv_api::json::rights::User;
use kv_client::internal::rights::{change, path_of, read};
use kv_client::{Client, HttpRequest};
use serde_json::json;

use crate::cluster::Cluster;
use crate::report::{Series, count, table};
use crate::{Result, Run};

const ROWS: [&str; 3] = [
    "add a user with its role and its token: CPU, µs",
    "show one user: CPU, µs",
    "a start that applies all these changes again, ms",
];

const CLIENT_COUNT: usize = 8;

pub async fn measure(run: &Run) -> Result<String> {
    let ([few, many], mut rounds) = (run.sizes.users, Vec::new());
    for _ in 0..run.sizes.long_rounds {
        rounds.push([measure_round(run, few).await?, measure_round(run, many).await?]);
    }
    let rows = ROWS.iter().enumerate().map(|(row, name)| {
        let median = |size: usize| {
            Series::from_iter(rounds.iter().map(|it| it[size][row])).quantile_cell(0.5)
        };
        let growth = Series::from_iter(rounds.iter().map(|[few, many]| many[row] / few[row]));
        vec![(*name).to_owned(), median(0), median(1), growth.to_string()]
    });
    let [few, many] = [few, many].map(|users| format!("at {}", count(users, "user")));
    Ok(table(&["rights, on one node", &few, &many, "growth"], &Vec::from_iter(rows)))
}

/// A value for each row; NaN if it is unknown.
async fn measure_round(run: &Run, user_count: usize) -> Result<[f64; 3]> {
    let mut cluster = Cluster::prepare_lone_nodes(run, 1, false)?;
    cluster.start_nodes(&[]).await?;
    let added_us = cpu_us_per_user(&cluster, user_count, add_user).await?;
    let shown_us = cpu_us_per_user(&cluster, user_count, show_user).await?;

    cluster.nodes[0].kill();
    let started_at = Instant::now();
    cluster.nodes[0].start()?;
    // A client's own retries would add their pauses.
    let (node, path) = (&cluster.nodes[0], path_of("users", &name_of(user_count - 1)));
    let has_last_user = async || {
        let answer = node.client().request_to_server(&node.url, HttpRequest::get(&*path)).await?;
        if answer.status.is_success() { Ok(()) } else { Err(answer.status.to_string().into()) }
    };
    cluster.wait_for("its users", has_last_user).await?;
    Ok([added_us, shown_us, 1e3 * started_at.elapsed().as_secs_f64()])
}

/// Makes the requests for each user, and repeats them if they fail.
async fn cpu_us_per_user(
    cluster: &Cluster,
    user_count: usize,
    requests: impl AsyncFn(&Client, &str) -> Result,
) -> Result<f64> {
    let cpu_seconds = || cluster.cpu_seconds().unwrap_or(f64::NAN);
    let (client, before) = (cluster.nodes[0].client(), cpu_seconds());
    let take_turns = async |first: usize| -> Result {
        for name in (first..user_count).step_by(CLIENT_COUNT).map(name_of) {
            cluster.wait_for("a user", async || requests(&client, &name).await).await?;
        }
        Ok(())
    };
    try_join_all((0..CLIENT_COUNT).map(take_turns)).await?;
    Ok(1e6 * (cpu_seconds() - before) / user_count as f64)
}

async fn add_user(client: &Client, name: &str) -> Result {
    let grant = json!({"keys": {"prefix": format!("{name}/")}, "read": true, "write": true});
    change(client, Method::PATCH, &path_of("roles", name), Some(json!({"grant": [grant]}))).await?;
    let user = json!({"name": name, "roles": [name]});
    if let Err(error) = change(client, Method::POST, "/auth/users", Some(user)).await {
        // An earlier attempt may have added it.
        show_user(client, name).await.map_err(|_| error)?;
    }
    change(client, Method::POST, "/auth/tokens", Some(json!({"user": name}))).await?;
    Ok(())
}

async fn show_user(client: &Client, name: &str) -> Result {
    read::<User>(client, &path_of("users", name)).await?;
    Ok(())
}

fn name_of(number: usize) -> String {
    format!("team{number}")
}
