//! Tests the console in headless Chromium: its content, script errors, and HTML injection.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context as _, ensure};
use forebay_conformance::{
    browser::{Page, chromium},
    network::isolated,
    peers::{self, Missing},
    session,
    target::{Target, TargetKind, require},
};
use forebay_loadtest::process::{Process, etcd_flags, free_address};
use forebay_proto::etcdserverpb::{PutRequest, kv_client::KvClient};

use crate::harness::tests;

// Chromium fails all open requests when any address that it sees changes, so each test has its own namespace.
tests! {
    Heavy every_view_renders_without_errors = isolated(render_every_view());
    Heavy changes_need_the_admin_token = isolated(change_with_and_without_the_token());
    Heavy the_keys_view_shows_what_is_stored = isolated(browse_keys());
    OwnCore the_first_paint_is_fast_on_a_desktop_and_on_a_phone = isolated(time_the_first_paint());
    Heavy a_reader_of_the_manual_watches_keys_edits_a_policy_and_finds_the_refused_client =
        isolated(follow_the_manual());
}

fn require_chromium() -> Result<PathBuf, Missing> {
    chromium().ok_or_else(|| Missing::optional("no chromium on the PATH; apt-get install chromium"))
}

const DESKTOP: (u32, u32) = (1280, 800);
const PHONE: (u32, u32) = (400, 800);

/// Opens a view, and returns its DOM after some refreshes. Fails if the browser complains.
async fn render(page: &mut Page, url: &str, size: (u32, u32)) -> anyhow::Result<String> {
    page.open_instead(size, false, url).await?;
    page.fast_forward(Duration::from_secs(9)).await?;
    let dom = page.eval("document.documentElement.outerHTML").await?;
    ensure!(page.complaints.is_empty(), "{url} at {size:?}: {:#?}", page.complaints);
    Ok(dom.as_str().context("a text")?.to_owned())
}

/// A Service as Kubernetes stores it.
fn service() -> Vec<u8> {
    fn field(number: u8, content: &[u8]) -> Vec<u8> {
        [&[number << 3 | 2, content.len() as u8], content].concat()
    }
    let kind = [field(1, b"v1"), field(2, b"Service")].concat();
    let metadata = [field(1, b"kubedns"), field(3, b"kube-system")].concat();
    [b"k8s\0".to_vec(), field(1, &kind), field(2, &field(1, &metadata))].concat()
}

async fn render_every_view() -> anyhow::Result<()> {
    let chromium = &require_chromium()?;
    require(&[TargetKind::GatewayOverServer])?;
    let target = Target::start(TargetKind::GatewayOverServer, &[]).await?;
    let mut kv = KvClient::new(session::connect(&target).await?);
    let hostile = "<img src=x onerror=console.error(1)>";
    for (key, value) in [
        ("/app/config".to_owned(), b"{\"a\": 1}".to_vec()),
        ("/app/config".to_owned(), b"{\"a\": 2}".to_vec()),
        (format!("/app/{hostile}"), hostile.as_bytes().to_vec()),
        ("/registry/services/specs/kube-system/kubedns".to_owned(), service()),
    ] {
        kv.put(PutRequest { key: key.into(), value: value.into(), ..Default::default() }).await?;
    }
    let at = target.client;
    let mut page = Page::open(chromium, DESKTOP, false, "about:blank").await?;
    for (view, wanted) in [
        ("", "99 % of unary calls within"),
        ("#clients", "requests × objects × size"),
        ("#policy", "forebay-catch-all"),
        ("#editor", "The policy is valid."),
        ("#watches", "mirror serves"),
        ("#storage", "CONNECTIONS"),
        ("#keys", "3 keys under everything"),
        ("#keys:/app/", "&lt;img src=x"),
        ("#keys=/app/config", "changes since v1"),
        ("#keys=/registry/services/specs/kube-system/kubedns", "<strong>Service</strong> v1, kube-system/kubedns"),
    ] {
        // Views with short names are also checked at the width of a phone.
        for &size in if view.len() < 9 { [DESKTOP, PHONE].as_slice() } else { &[DESKTOP] } {
            let dom = render(&mut page, &format!("http://{at}/console/{view}"), size).await?;
            ensure!(dom.contains(wanted), "{view} at {size:?} does not show {wanted:?}:\n{dom}");
            ensure!(!dom.contains("<img"), "{view} at {size:?}: a key became markup");
        }
    }
    // A member's console has a different storage view than a gateway's.
    let dom = render(&mut page, &format!("http://{}/console/#storage", target.member), DESKTOP).await?;
    ensure!(dom.contains("WAL fsyncs"), "{dom}");

    // Check that complaints are recorded: the content security policy forbids this script.
    page.eval("document.body.append(Object.assign(document.createElement('script'), {text: '1'}))").await?;
    page.fast_forward(Duration::from_secs(1)).await?;
    ensure!(page.complaints.iter().any(|said| said.contains("Content Security Policy")), "{:#?}", page.complaints);
    Ok(())
}

async fn browse_keys() -> anyhow::Result<()> {
    let chromium = &require_chromium()?;
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let mut kv = KvClient::new(session::connect(&target).await?);
    let long = (0..6000).map(|line| format!("line {line}\n")).collect::<String>();
    let values = [
        ("/json", r#"{"id":9007199254740993,"n":[1.10,{}]}"#.to_owned()),
        ("/long", long.clone()),
        ("/long", long.replace("line 5900", "edited")),
        ("\u{feff}/json", String::new()),
    ];
    let values = values.into_iter().map(|(key, value)| (key.to_owned(), value));
    // Folders of growing size, each after a key with the folder's name.
    let nested = (1..=8).flat_map(|size| (0..=size * size).map(move |n| format!("/tree/{size}/{}", "k".repeat(n))));
    let empty = (0..205).map(|n| format!("/many/{n:03}")).chain(nested).map(|key| (key, String::new()));
    for (key, value) in values.chain(empty) {
        kv.put(PutRequest { key: key.into(), value: value.into(), ..Default::default() }).await?;
    }
    let mut page = Page::open(chromium, DESKTOP, false, &format!("http://{}/console/#keys", target.client)).await?;
    shows(&mut page, r"\xef\xbb\xbf/").await?;
    page.eval("location.hash = 'keys=/json'").await?;
    shows(&mut page, "{\n  \"id\": 9007199254740993,\n  \"n\": [\n    1.10,\n    {}\n  ]\n}").await?;
    page.eval("location.hash = 'keys=/long'").await?;
    shows(&mut page, "1001 lines are not shown").await?;
    page.eval(&press("changes since v1")).await?;
    shows(&mut page, "+ edited").await?;
    ensure!(page.eval("document.querySelectorAll('#detail .add, #detail .cut').length").await? == 2);
    page.eval("location.hash = 'keys:/many/'").await?;
    shows(&mut page, "205 keys under /many/").await?;
    page.eval(&press("Next page")).await?;
    shows(&mut page, "5 more keys under /many/").await?;
    page.eval("location.hash = 'keys:/tree/'").await?;
    shows(&mut page, "212 keys under /tree/").await?;
    let counts = "Array.from(document.querySelectorAll('#listing td:last-child'), cell => cell.textContent).join()";
    let counts = page.eval(counts).await?;
    ensure!(counts == ",1,,4,,9,,16,,25,,36,,49,,64", "{counts}");
    ensure!(page.complaints.is_empty(), "{:#?}", page.complaints);
    Ok(())
}

const POLICY: &str = "
apiVersion: forebay.dev/v1alpha1
kind: TrafficPolicy
metadata: {name: control-plane}
spec:
  flowRules:
    - name: lists
      matchingPrecedence: 500
      mode: Shadow
      match: {rpcs: [Range], keys: [/registry/pods/]}
      priorityLevel: catch-all
      limits: {requests: 5/s}
      onLimit: Reject
";

/// Returns a script that clicks the button or link with this text.
fn press(text: &str) -> String {
    format!("[...document.querySelectorAll('button, a')].find(part => part.textContent.trim() === '{text}').click()")
}

/// Returns a script that checks for a button or link with this text.
fn offers(text: &str) -> String {
    format!("[...document.querySelectorAll('button, a')].some(part => part.textContent.trim() === '{text}')")
}

/// Types the admin token into the dialog for it.
async fn enter_token(page: &mut Page, token: &str) -> anyhow::Result<()> {
    let field = "document.querySelector('#dialog input[name=token]')";
    page.until(&format!("!!{field}")).await?;
    page.eval(&format!("{field}.value = '{token}'")).await?;
    page.eval(&press("Use it")).await.map(drop)
}

async fn change_with_and_without_the_token() -> anyhow::Result<()> {
    let chromium = &require_chromium()?;
    require(&[TargetKind::Server])?;
    let scratch = tempfile::tempdir()?;
    let (token, policy) = (scratch.path().join("token"), scratch.path().join("policy.yaml"));
    fs::write(&token, "s3cret\n")?;
    fs::write(&policy, POLICY)?;
    let (client, peer) = (free_address()?, free_address()?);
    let mut args = vec!["up".to_owned(), format!("--policy={}", policy.display())];
    args.push(format!("--admin-token-file={}", token.display()));
    args.extend(etcd_flags(&scratch.path().join("data"), "http", client, peer));
    let program = peers::forebay()?;
    let _up = Process::start(&program, &args, client, scratch.path().join("log"))?;

    let mut page = Page::open(chromium, DESKTOP, false, &format!("http://{client}/console/#policy")).await?;
    // Without the token, the page shows no data and offers no changes.
    page.until("document.body?.innerText.includes('needs the admin token') === true").await?;
    ensure!(page.eval(&offers("enforce")).await? == false, "somebody without the token may change a rule");
    page.eval(&press("operator")).await?;
    enter_token(&mut page, "wrong").await?;
    page.until("document.querySelector('#dialog').innerText.includes('not the token')").await?;
    enter_token(&mut page, "s3cret").await?;
    page.until(&offers("enforce")).await?;
    page.eval(&press("enforce")).await?;
    page.until(&offers("Enforce this rule")).await?;
    page.eval(&press("Enforce this rule")).await?;
    page.until("document.querySelector('#dialog').innerText.includes('lists: Enforce')").await?;
    page.eval(&press("Close")).await?;
    page.until(&offers("only count")).await?;

    page.eval("location.hash = 'storage'").await?;
    for (action, said) in [("Defragment", "now "), ("Disarm alarms", "0 disarmed")] {
        page.until(&offers(action)).await?;
        page.eval(&press(action)).await?;
        page.until("!!document.querySelector('#dialog[open] .danger')").await?;
        page.eval("document.querySelector('#dialog .danger').click()").await?;
        page.until(&format!("document.querySelector('#dialog').innerText.includes('{said}')")).await?;
        page.eval(&press("Close")).await?;
    }
    page.eval(&press("stop acting as operator")).await?;
    page.until(&format!("!({})", offers("Defragment"))).await?;
    // The refusal of the wrong token is logged by the browser, and does not count as an error of the page.
    ensure!(page.complaints.is_empty(), "{:#?}", page.complaints);
    Ok(())
}

/// The limit for the fastest of several loads. It is twice the promised time, because the machine may be busy.
const PAINT_MS: f64 = 2000.0;

async fn time_the_first_paint() -> anyhow::Result<()> {
    let chromium = &require_chromium()?;
    require(&[TargetKind::Server])?;
    let target = Target::start(TargetKind::Server, &[]).await?;
    let url = format!("http://{}/console/", target.client);
    for (size, is_dark) in [(DESKTOP, false), (DESKTOP, true), (PHONE, false), (PHONE, true)] {
        let mut fastest = f64::INFINITY;
        for _ in 0..3 {
            let mut page = Page::open(chromium, size, is_dark, &url).await?;
            let paint = "performance.getEntriesByName('first-contentful-paint')[0]?.startTime";
            page.until(&format!("({paint}) > 0")).await?;
            fastest = fastest.min(page.eval(paint).await?.as_f64().unwrap());
            page.until("document.querySelectorAll('main section').length > 3").await?;
            // The page must not scroll horizontally.
            let width = page.eval("document.documentElement.scrollWidth").await?;
            assert_eq!(width, size.0, "the page is wider than the screen");
            let background = page.eval("getComputedStyle(document.body).backgroundColor").await?;
            assert_eq!(background, if is_dark { "rgb(17, 24, 27)" } else { "rgb(246, 248, 249)" });
            assert!(page.screenshot().await?.len() > 10_000, "there is something to be seen");
            assert!(page.complaints.is_empty(), "{:#?}", page.complaints);
            if fastest < PAINT_MS {
                break;
            }
        }
        assert!(fastest < PAINT_MS, "{size:?}, dark: {is_dark}: first contentful paint after {fastest:.0} ms");
    }
    Ok(())
}

/// Waits until the page shows a text.
async fn shows(page: &mut Page, text: &str) -> anyhow::Result<()> {
    page.until(&format!("document.body?.innerText.includes({text:?}) === true")).await
}

/// Replaces a part of the text in the policy editor.
async fn edit(page: &mut Page, from: &str, to: &str) -> anyhow::Result<()> {
    let typed = format!("text.value = text.value.replace({from:?}, {to:?}); text.dispatchEvent(new Event('input'))");
    page.eval(&format!("{{ const text = document.querySelector('textarea'); {typed} }}")).await.map(drop)
}

async fn follow_the_manual() -> anyhow::Result<()> {
    let chromium = &require_chromium()?;
    require(&[TargetKind::Server])?;
    let (scratch, program) = (tempfile::tempdir()?, peers::forebay()?);
    let policy = scratch.path().join("policy.yaml");
    fs::write(&policy, Command::new(&program).args(["policy", "default", "--for", "kubernetes"]).output()?.stdout)?;
    let (member, at) = (Target::start(TargetKind::Server, &[]).await?, free_address()?);
    let args = format!("gateway --endpoints={} --listen-client-urls=http://{at} --policy", member.client);
    let args: Vec<String> = args.split(' ').map(str::to_owned).chain([policy.display().to_string()]).collect();
    let _gateway = Process::start(&program, &args, at, scratch.path().join("log"))?;

    let (_, example) = include_str!("../../../docs/JSON.md").split_once("```html").context("an example")?;
    let example = example.split("```").next().unwrap_or_default().replace("127.0.0.1:2379", &at.to_string());
    let file = scratch.path().join("example.html");
    fs::write(&file, example)?;
    let mut page = Page::open(chromium, (390, 800), false, &format!("file://{}", file.display())).await?;
    shows(&mut page, "PUT app/color = grün").await?;

    // The operator tightens the policy, after a mistake and a dry run.
    let list = format!(
        "Promise.all(Array.from({{length: 20}}, () => fetch('http://{at}/v3/kv/range', \
         {{method: 'POST', body: '{{\"key\":\"YXBwLw==\",\"range_end\":\"YXBwMA==\"}}'}}))).then(() => window.listed = true)"
    );
    page.eval(&list).await?;
    page.until("window.listed === true").await?;
    let mut page = Page::open(chromium, (390, 800), false, &format!("http://{at}/console/#editor")).await?;
    shows(&mut page, "The policy is valid.").await?;
    edit(&mut page, "requests: 200/s, burst: 1000", "reqests: 1/m, burst: 1").await?;
    shows(&mut page, "A gateway would refuse this file.").await?;
    page.eval("document.querySelector('#checks button').click()").await?;
    let selected =
        "(text => text.value.slice(text.selectionStart, text.selectionEnd))(document.querySelector('textarea'))";
    page.until(&format!("{selected}.includes('reqests')")).await?;
    edit(&mut page, "reqests", "requests").await?;
    shows(&mut page, "The policy is valid.").await?;
    page.eval(&press("Try on the last hour")).await?;
    page.until("document.querySelector('#trial tbody tr')?.innerText.includes('ip=127.0.0.1') === true").await?;
    ensure!(page.eval("document.documentElement.scrollWidth").await? == 390, "the page is wider than a phone");

    fs::write(&policy, page.eval("document.querySelector('textarea').value").await?.as_str().context("a text")?)?;
    page.eval(&format!("location.hash = 'refusals'; setInterval(() => {list}, 1000)")).await?;
    shows(&mut page, "what now?").await?;
    shows(&mut page, "ip=127.0.0.1").await?;

    // A colleague changes the file. The editor keeps the operator's text, and warns.
    fs::write(&policy, POLICY)?;
    let loaded =
        "fetch('../forebay/v1/policy').then(page => page.json()).then(policy => window.policyName = policy.name)";
    page.until(&format!("({loaded}, window.policyName === 'control-plane')")).await?;
    page.eval("location.hash = 'editor'").await?;
    shows(&mut page, "The policy file has changed").await?;
    ensure!(page.complaints.is_empty(), "{:#?}", page.complaints);
    Ok(())
}
