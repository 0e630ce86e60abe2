//! Prints the results of calls with etcd-client, one line each, without values that differ between runs.
//!
//! Usage: `etcd-client ENDPOINT SECONDS [CERTIFICATE]`. It keeps a connection idle for so many seconds.
//! `etcd-client bench ENDPOINT SECONDS` measures puts and gets instead, for a comparison with `forebay bench`.
//!
//! It also uses elections, users and roles, and maintenance calls. They have no lines, because the programs of other
//! languages do not make them: an unexpected result ends the program.

use std::{
    env, fs, process,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, EventType, GetOptions, KvClientPrefix, LockOptions,
    Permission, ProclaimOptions, PutOptions, ResignOptions, TlsOptions, Txn, TxnOp, WatchStream,
};
use tokio::time::{sleep, timeout};

/// The number of keys in the list. `PAGE` is the number of keys in each page.
const KEYS: usize = 120;
const PAGE: i64 = 50;
const LIMIT: Duration = Duration::from_secs(30);

/// Opens a connection that is pinged every 6 seconds. etcd allows one ping every 5 seconds while a stream is open.
async fn connect(endpoint: &str, certificate: Option<&str>) -> anyhow::Result<Client> {
    let mut options = ConnectOptions::new().with_keep_alive(Duration::from_secs(6), Duration::from_secs(5));
    if let Some(path) = certificate {
        options = options.with_tls(TlsOptions::new().ca_certificate(Certificate::from_pem(fs::read(path)?)));
    }
    Ok(Client::connect([endpoint], Some(options)).await?)
}

async fn watch(client: &mut Client, key: String) -> anyhow::Result<WatchStream> {
    let mut stream = client.watch(key, None).await?;
    let first = stream.message().await?.context("the watch ended")?;
    ensure!(first.created(), "the first response creates no watch");
    Ok(stream)
}

/// Waits for `count` events.
async fn events(stream: &mut WatchStream, count: usize) -> anyhow::Result<Vec<String>> {
    let mut events = Vec::new();
    while events.len() < count {
        let response = timeout(LIMIT, stream.message()).await??.context("the watch ended")?;
        for event in response.events() {
            let value = event.kv().context("an event has a key")?.value_str()?;
            events.push(match event.event_type() {
                EventType::Put => format!("PUT {value}"),
                EventType::Delete => "DELETE".to_owned(),
            });
        }
    }
    Ok(events)
}

/// Reads a list in pages of one revision, and counts keys and pages.
async fn list(keys: &mut KvClientPrefix) -> anyhow::Result<(usize, usize)> {
    let (mut start, mut revision, mut found, mut pages) = (b"list/".to_vec(), 0, 0, 0);
    loop {
        let options = GetOptions::new().with_range("list0").with_limit(PAGE).with_revision(revision);
        let page = keys.get(start, Some(options)).await?;
        (found, pages) = (found + page.kvs().len(), pages + 1);
        let Some(last) = page.kvs().last().filter(|_| page.more()) else { return Ok((found, pages)) };
        start = [last.key(), b"\0"].concat();
        revision = page.header().context("a response has a header")?.revision();
    }
}

async fn leases(client: &mut Client, keys: &mut KvClientPrefix) -> anyhow::Result<()> {
    let id = client.lease_grant(6, None).await?.id();
    keys.put("leased", "1", Some(PutOptions::new().with_lease(id))).await?;
    let (mut keeper, mut renewals) = client.lease_keep_alive(id).await?;
    for _ in 0..3 {
        keeper.keep_alive().await?;
        let renewal = renewals.message().await?.context("the renewals ended")?;
        ensure!(renewal.ttl() == 6, "the lease is not renewed: {renewal:?}");
        sleep(Duration::from_secs(1)).await;
    }
    let kept = keys.get("leased", None).await?.count();
    client.lease_revoke(id).await?;
    println!("lease: {kept} key, then {}", keys.get("leased", None).await?.count());
    Ok(())
}

async fn locks(client: &mut Client, prefix: &str) -> anyhow::Result<()> {
    let name = format!("{prefix}lock");
    let mut held = Vec::new();
    for _ in 0..2 {
        held.push(LockOptions::new().with_lease(client.lease_grant(60, None).await?.id()));
    }
    let second = held.pop();
    let first = client.lock(name.clone(), held.pop()).await?;
    let mut other = client.clone();
    let mut waiting = Box::pin(other.lock(name, second));
    let is_waiting = timeout(Duration::from_millis(300), &mut waiting).await.is_err();
    println!("lock: the second client waits: {is_waiting}");
    client.unlock(first.key()).await?;
    let second = timeout(LIMIT, waiting).await??;
    client.unlock(second.key()).await?;
    Ok(())
}

async fn elections(client: &mut Client, prefix: &str) -> anyhow::Result<()> {
    let name = format!("{prefix}election");
    let lease = client.lease_grant(60, None).await?.id();
    let campaign = client.campaign(name.clone(), "first", lease).await?;
    let leader = campaign.leader().context("a campaign names its leader")?;
    client.proclaim("second", Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
    let mut observed = client.observe(name.clone()).await?;
    let seen = timeout(LIMIT, observed.message()).await??.context("the observation ended")?;
    ensure!(seen.kv().context("there is a leader")?.value() == b"second", "another leader: {seen:?}");
    client.resign(Some(ResignOptions::new().with_leader(leader.clone()))).await?;
    ensure!(client.leader(name).await.is_err(), "there is a leader after the only one has resigned");
    client.lease_revoke(lease).await?;
    Ok(())
}

/// Changes users and roles. Auth stays disabled, because other programs use the same server.
async fn users(client: &mut Client, prefix: &str) -> anyhow::Result<()> {
    let (user, role) = (format!("{prefix}user"), format!("{prefix}role"));
    client.role_add(role.clone()).await?;
    let permission = Permission::read_write(prefix).with_prefix();
    client.role_grant_permission(role.clone(), permission.clone()).await?;
    ensure!(client.role_get(role.clone()).await?.permissions() == [permission], "the role has another permission");
    client.user_add(user.clone(), "secret", None).await?;
    client.user_grant_role(user.clone(), role.clone()).await?;
    ensure!(client.user_get(user.clone()).await?.roles() == [role.clone()], "the user has another role");
    let login = client.update_user(Some((user.clone(), "secret".to_owned()))).await;
    let refusal = login.err().context("a login without auth")?.to_string();
    ensure!(refusal.contains("authentication is not enabled"), "{refusal}");
    client.user_delete(user).await?;
    client.role_delete(role).await?;
    Ok(())
}

async fn maintenance(client: &mut Client) -> anyhow::Result<()> {
    let status = client.status().await?;
    ensure!(status.version().starts_with("3.") && status.leader() != 0 && status.db_size() > 0, "{status:?}");
    ensure!(client.hash_kv(0).await?.hash() != 0, "a store with keys has a hash");
    let (mut snapshot, mut bytes) = (client.snapshot().await?, 0);
    while let Some(piece) = snapshot.message().await? {
        bytes += piece.blob().len();
    }
    // A db file has whole pages, and the hash of the file follows it.
    ensure!(bytes > 4096 && bytes % 4096 == 32, "a snapshot of {bytes} bytes");
    Ok(())
}

/// Prints the puts and gets per second of clients that share a connection and never pause.
async fn bench(endpoint: &str, length: Duration) -> anyhow::Result<()> {
    const CLIENTS: usize = 100;
    let client = connect(endpoint, None).await?;
    for method in ["put", "range"] {
        let (began, mut clients) = (Instant::now(), tokio::task::JoinSet::new());
        for number in 0..CLIENTS {
            let (mut keys, key) = (client.kv_client(), format!("bench/{number:08}"));
            clients.spawn(async move {
                let mut calls = 0;
                while began.elapsed() < length {
                    match method {
                        "put" => drop(keys.put(key.as_str(), [7; 256], None).await?),
                        _ => drop(keys.get(key.as_str(), None).await?),
                    }
                    calls += 1;
                }
                anyhow::Ok(calls)
            });
        }
        let calls: u32 = clients.join_all().await.into_iter().sum::<anyhow::Result<_>>()?;
        println!("{method}: {:.0}/s", f64::from(calls) / began.elapsed().as_secs_f64());
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    if let [command, endpoint, seconds] = &arguments[..]
        && command == "bench"
    {
        return bench(endpoint, Duration::from_secs(seconds.parse()?)).await;
    }
    let [endpoint, seconds, certificate @ ..] = &arguments[..] else {
        anyhow::bail!("usage: etcd-client ENDPOINT SECONDS [CERTIFICATE]");
    };
    let certificate = certificate.first().map(String::as_str);
    let (began, idle_time) = (Instant::now(), Duration::from_secs(seconds.parse()?));
    let mut client = connect(endpoint, certificate).await?;
    let mut idle = connect(endpoint, certificate).await?;
    let prefix = format!("etcd-client-{}/", process::id());
    let mut quiet = watch(&mut idle, format!("{prefix}quiet")).await?;
    // A namespace: this client adds the prefix to every key.
    let mut keys = KvClientPrefix::new(client.kv_client(), prefix.clone().into());

    keys.put("a", "1", None).await?;
    keys.put("a", "2", None).await?;
    let found = keys.get("a", None).await?;
    let kv = found.kvs().first().context("there is no key")?;
    println!("get: {} in version {}", kv.value_str()?, kv.version());

    for n in 0..KEYS {
        keys.put(format!("list/{n:03}"), "x".repeat(1000), None).await?;
    }
    let (listed, pages) = list(&mut keys).await?;
    println!("list: {listed} keys in {pages} pages");

    let create = Txn::new()
        .when([Compare::version("txn", CompareOp::Equal, 0)])
        .and_then([TxnOp::put("txn", "1", None)])
        .or_else([TxnOp::get("txn", None)]);
    let (first, second) = (keys.txn(create.clone()).await?, keys.txn(create).await?);
    println!("txn: {}, {}", first.succeeded(), second.succeeded());

    leases(&mut client, &mut keys).await?;

    let mut watched = watch(&mut client, format!("{prefix}watch")).await?;
    keys.put("watch", "1", None).await?;
    keys.put("watch", "2", None).await?;
    keys.delete("watch", None).await?;
    println!("watch: {}", events(&mut watched, 3).await?.join(", "));

    elections(&mut client, &prefix).await?;
    users(&mut client, &prefix).await?;
    maintenance(&mut client).await?;
    locks(&mut client, &prefix).await?;

    sleep(idle_time.saturating_sub(began.elapsed())).await;
    keys.put("quiet", "1", None).await?;
    println!("idle: {}", events(&mut quiet, 1).await?[0].trim_start_matches("PUT "));
    Ok(())
}
