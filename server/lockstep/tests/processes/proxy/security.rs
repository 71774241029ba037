//! A secured cluster, with a separate and an embedded proxy.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use lockstep_client::BearerToken;
use lockstep_proxy::v1::{KeepAliveRequest, KeepAliveStreamRequest};
use lockstep_tls::rustls::pki_types::pem::PemObject;
use lockstep_tls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use lockstep_tls::rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tokio::io::AsyncReadExt;
use tonic::Code;

use super::{ApiClient, LOCK, acquire, get_lock, open, post_head, reason, run, start_proxy, until};
use crate::cluster::Cluster;
use crate::process::{self, SINGLE_CELL};
use crate::support::tls::{cli_as, read, replace};

/// An ordinary TLS client, which checks the CA and the host name but knows no roles.
fn with_tls(caller: &ApiClient, cluster: &Cluster, name: Option<&str>) -> ApiClient {
    let certificate =
        |name: &str| CertificateDer::from_pem_file(cluster.tls_file(&format!("{name}.crt"))).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("ca")).unwrap();
    let provider = Arc::clone(cluster.tls.as_ref().unwrap().config().crypto_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    let config = match name {
        Some(name) => {
            let key = PrivateKeyDer::from_pem_file(cluster.tls_file(&format!("{name}.key"))).unwrap();
            builder.with_client_auth_cert(vec![certificate(name)], key).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    ApiClient { tls: Some(config), ..caller.clone() }
}

#[test]
fn cell_authorizes_the_callers_certificate_or_token() {
    let mut cluster =
        Cluster::format(1, SINGLE_CELL, "admins = ['cert:admin']\nproxy.listen = '127.0.0.1:0'");
    let denied = cluster.tls_file("denied");
    let policy = cluster.tls_file("policy.toml");
    cluster.enable_tls(&format!("deny_list = {denied:?}"));
    replace(&denied, "");
    cluster.cert("certs", "client shop");
    cluster.cert("certs", "proxy edge --host 127.0.0.1");
    cluster.start_all();
    let token = BearerToken::from_random([7; 32]);
    let grants = "[namespaces.shop]\nlock = ['cert:shop', 'token:ci']";
    replace(
        &policy,
        &format!(
            "[principals.'cert:shop']\n[principals.'token:ci']\ntokens = ['{}']\n{grants}",
            token.hash()
        ),
    );
    cli_as(&cluster, "admin").ok(&format!("policy apply {}", policy.display()));

    let endpoint = cluster.nodes[0].client.to_string();
    let flags = cluster.tls_flags("edge").join(" ");
    let (_process, separate) =
        start_proxy(&endpoint, &format!("{flags} --tls-deny-list {}", denied.display()));
    let (_sidecar_process, sidecar) = start_proxy(&endpoint, &format!("{flags} --plaintext"));
    let embedded = ApiClient::of(cluster.process(0));
    let (_listless_process, listless) = start_proxy(&endpoint, &flags);
    let token = Some(token.expose().to_owned());
    run(async {
        let mut last_token = 0;
        let mut connections = Vec::new();
        for proxy in [&separate, &embedded] {
            let anonymous = with_tls(proxy, &cluster, None);
            let mut shop = with_tls(proxy, &cluster, Some("shop")).client().await;
            let ci = ApiClient { token: token.clone(), ..anonymous.clone() };
            let session = open(&mut shop, 60_000).await;
            let mut request = acquire(&session, 1, 0);
            request.set_mode(lockstep_proxy::v1::Mode::Shared);
            let granted = shop.acquire(request).await.unwrap().into_inner().grant.unwrap().token;
            assert!(granted > std::mem::replace(&mut last_token, granted));

            assert_eq!(ci.post("get-lock", json!({ "name": LOCK })).await.1["mode"], "MODE_SHARED");
            assert_eq!(ci.post("get-lock", json!({ "name": "/ls/pay/run" })).await.0, 403);
            let stolen = ci.client().await.keep_alive(KeepAliveRequest { session: session.clone() }).await;
            assert_eq!(reason(stolen), (Code::NotFound, "SESSION_EXPIRED".into()));
            let wrong = Some(BearerToken::from_random([8; 32]).expose().to_owned());
            let wrong = ApiClient { token: wrong, ..with_tls(proxy, &cluster, Some("shop")) };
            // A stream cannot change its token, so it must fail for the caller to open one with the new token.
            let request = KeepAliveStreamRequest { session, sequence: 1 };
            let requests = stream::iter([request]).chain(stream::pending());
            let mut replies = wrong.client().await.keep_alive_stream(requests).await.unwrap().into_inner();
            assert_eq!(replies.message().await.unwrap().unwrap().error.unwrap().reason, "UNAUTHENTICATED");
            assert_eq!(replies.message().await.unwrap_err().code(), Code::Unauthenticated);
            for caller in [wrong, with_tls(proxy, &cluster, Some("node-1")), anonymous.clone()] {
                assert_eq!(reason(caller.client().await.get_lock(get_lock()).await).0, Code::Unauthenticated);
            }
            assert_eq!(anonymous.get("/readyz").await.0, 200);
            let (status, body) = proxy.get("/readyz").await;
            assert_eq!(status, 400);
            assert_eq!(serde_json::from_str::<serde_json::Value>(&body).unwrap()["reason"], "TLS_REQUIRED");
            connections.push((shop, with_tls(proxy, &cluster, Some("shop"))));
        }
        let local = ApiClient { token: token.clone(), ..sidecar };
        assert_eq!(local.post("get-lock", json!({ "name": LOCK })).await.1["holders_total"], 2);
        assert!(local.get("/metrics").await.1.contains("lockstep_proxy_tls_expiry_timestamp_seconds "));

        let shop = with_tls(&listless, &cluster, Some("shop"));
        let callers = [ApiClient { token: token.clone(), ..shop.clone() }, shop];
        for caller in &callers {
            assert_eq!(caller.post("get-lock", json!({ "name": LOCK })).await.0, 200);
        }

        let certificate = cluster.tls_file("shop.crt").display().to_string();
        replace(&denied, &(read(&denied) + &process::run(["cert", "show", "--fingerprint", &certificate]).1));
        for (mut established, caller) in connections {
            // The node may refuse the calls before the proxy closes the connection.
            let is_closed = |status: tonic::Status| status.code() != Code::Unauthenticated;
            until(async || established.get_lock(get_lock()).await.is_err_and(is_closed)).await;
            let attempt = async { caller.send(&post_head("get-lock"), "{}").await?.read(&mut [0]).await };
            assert!(attempt.await.unwrap_err().to_string().contains("Revoked"));
        }
        for caller in &callers {
            let get = async || caller.post("get-lock", json!({ "name": LOCK })).await;
            until(async || get().await.0 == 401).await;
            assert!(get().await.1.to_string().contains("deny-list"));
        }
    });

    for (options, error) in [
        (cluster.tls_flags("node-1").join(" "), "the proxy role is required"),
        ("--listen 0.0.0.0:0".to_owned(), "--insecure"),
    ] {
        let (status, _, stderr) = process::run(format!("proxy {options}").split(' '));
        assert!(!status.success() && stderr.contains(error), "{stderr}");
    }
}
