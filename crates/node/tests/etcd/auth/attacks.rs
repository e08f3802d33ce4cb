//! Those attacks of `docs/security.md` that need etcd, curl or openssl.

use balsa_testkit::binaries::balsa;
use balsa_testkit::process::auth::start_with_users;
use balsa_testkit::process::methods::METHODS;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};

use super::unstarted;
use crate::programs::{etcd, succeed};

const READ: &str = "Range {key: app/k}";
const DENIED: &str = "permission denied";
const INVALID: &str = "invalid auth token";

#[tokio::test(flavor = "multi_thread")]
async fn every_method_rejects_callers_without_a_valid_token() {
    let mut cluster = unstarted(&balsa(), "");
    let anonymous = start_with_users(&mut cluster).await;
    // The comparison with etcd covers these three, as well as users who lack permissions.
    let is_open = |name: &&str| ["Authenticate", "AuthStatus", "Watch"].contains(name);
    for name in METHODS.iter().map(|method| method.name()).filter(|name| !is_open(name)) {
        anonymous.is_rejected(&format!("{name} {{}}"), "user name is empty").await;
        anonymous.with_token("a.99999").is_rejected(&format!("{name} {{}}"), INVALID).await;
    }
    anonymous.login("ann").await.is_rejected("Prefixes {}", DENIED).await;
    let curl = format!("curl -s --noproxy '*' -w %{{http_code}} {}", cluster.endpoints()[0]);
    for page in ["health", "livez", "readyz", "version", "metrics"] {
        assert!(succeed(cluster.directory(), &format!("{curl}/{page}")).ends_with("200"), "{page}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_and_balsa_accept_the_jwts_of_each_other() {
    for (method, make_key, public) in [
        ("RS256", "genrsa -traditional", "req -x509 -subj /CN=a -key"),
        ("PS512", "genrsa", "pkey -pubout -in"),
        ("ES256", "ecparam -name prime256v1 -genkey -noout", "pkey -pubout -in"),
        ("ES384", "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384", ""),
        ("ES512", "ecparam -name secp521r1 -genkey -noout", "req -x509 -subj /CN=a -key"),
        ("ES512", "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-521", ""),
        ("EdDSA", "genpkey -algorithm ed25519", "pkey -pubout -in"),
        ("HS256", "rand -hex 8", ""),
    ] {
        let keys = tempfile::tempdir().expect("create temp dir");
        let directory = keys.path().display();
        let mut flag = format!("--auth-token=jwt,sign-method={method},priv-key={directory}/key");
        succeed(keys.path(), &format!("openssl {make_key} >key"));
        if !public.is_empty() {
            succeed(keys.path(), &format!("openssl {public} key >public"));
            flag += &format!(",pub-key={directory}/public");
        }
        let mut token = None;
        for program in [balsa(), etcd(), balsa()] {
            let mut cluster = unstarted(&program, &flag);
            let ann = start_with_users(&mut cluster).await.login("ann").await;
            if let Some(of_other) = std::mem::replace(&mut token, ann.token.clone()) {
                ann.with_token(&of_other).run(READ).await;

                let claims = BASE64_URL_SAFE_NO_PAD.encode(r#"{"username":"root","revision":10}"#);
                let mut forged: Vec<&str> = of_other.split('.').collect();
                forged[1] = &claims;
                ann.with_token(&forged.join(".")).is_rejected(READ, INVALID).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_a_user_only_for_grpc_and_only_with_the_flag() {
    for (flags, own, other) in
        [("--client-cert-auth", "OK", DENIED), ("", "name is empty", "name is empty")]
    {
        let mut cluster = unstarted(&balsa(), flags);
        cluster.use_mutual_tls().issue("ann", &[]);
        let token = start_with_users(&mut cluster)
            .await
            .login("ann")
            .await
            .token
            .expect("user has a token");
        let url = format!("https://{}", cluster.tls_endpoint(0));
        let etcdctl = format!("etcdctl --endpoints {url}");
        let curl = format!(r#"curl -sS --noproxy '*' {url}/v3/kv/put -d '{{"key":"dw=="}}'"#);
        for (cert, command, expected) in [
            ("ann", format!("{etcdctl} put w v"), own),
            ("ann", format!("{etcdctl} put r v"), other),
            ("client", format!("{etcdctl} put w v"), other),
            ("ann", format!("{etcdctl} put w v --user nobody:pw"), DENIED),
            ("ann", format!("{etcdctl} put w v --auth-jwt-token wrong"), INVALID),
            ("ann", curl.clone(), "name is empty"),
            ("client", format!("{curl} -H 'Authorization: {token}'"), "revision"),
        ] {
            let command = format!("{command} --cacert ca.pem --cert {cert}.pem --key {cert}.key");
            let output = succeed(cluster.directory(), &format!("{command} 2>&1 || true"));
            assert!(output.contains(expected), "{flags}: {command}: {output}");
        }
    }
}
