//! Test cases with invalid messages, frames, headers and paths.

use std::io::Read as _;

use balsa_proto::etcdserverpb::{AuthenticateRequest, PutRequest, RangeRequest};
use flate2::Compression;
use flate2::bufread::GzEncoder;
use http::Method;
use prost::Message;

use super::Row;
use balsa_testkit::process::methods::framed;

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";

/// All test cases of this file.
pub(super) fn rows() -> Vec<Row> {
    [messages(), compressed_messages(), headers(), logins(), paths()].concat()
}

fn get() -> Vec<u8> {
    RangeRequest { key: "a".into(), ..Default::default() }.encode_to_vec()
}

/// The first argument of `framed` is gRPC's flag: 1 for a compressed message, otherwise 0.
fn messages() -> Vec<Row> {
    let whole = framed(0, &get());
    let put = PutRequest { key: "half".into(), value: "x".into(), ..Default::default() };
    let put = framed(0, &put.encode_to_vec());
    let case = |name, body: &[u8]| Row::post(format!("message: {name}"), RANGE, body.to_vec());
    vec![
        case("garbage", &framed(0, b"\xff\xff\xff\xff")),
        case("a field cut off", &framed(0, b"\x0a\x05ab")),
        case("a field of another kind", &framed(0, b"\x08\x05")),
        case("a tag of zero", &framed(0, b"\x00\x00")),
        case("an unknown field", &framed(0, b"\x0a\x01a\xc0\x3e\x07")),
        case(
            "a number that is too long",
            &framed(0, b"\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"),
        ),
        case("text that is no UTF-8 as a key", &framed(0, b"\x0a\x02\xff\xfe")),
        case("none", b""),
        case("a head cut off", &whole[..3]),
        case("cut off", &whole[..whole.len() - 1]),
        case("two", &[whole.clone(), whole.clone()].concat()),
        case("with bytes behind it", &[&whole[..], b"xyz"].concat()),
        case("compressed, without an encoding", &framed(1, &get())),
        case("with an unknown flag", &framed(2, &get())),
        case("longer than it says", &framed(0, &get())[..]).with("content-length", "9"),
        case("of four gigabytes", b"\x00\xff\xff\xff\xffabc"),
        Row::post("message: a put cut off", PUT, put[..put.len() - 1].to_vec()),
        Row::post("message: two puts", PUT, [&put[..], &put[..]].concat()),
        Row::kv("message: whether a put was done", "Range", &{
            RangeRequest { key: "half".into(), ..Default::default() }
        }),
    ]
}

fn compressed_messages() -> Vec<Row> {
    let put = |bytes| {
        let value = vec![b'x'; bytes].into();
        PutRequest { key: "gzip".into(), value, ..Default::default() }.encode_to_vec()
    };
    let small = gzip(&put(10_000));
    let in_parts: Vec<u8> = put(10_000).chunks(6000).flat_map(gzip).collect();
    let with_size = |size: u32| [&small[..small.len() - 4], &size.to_le_bytes()].concat();
    let range = RangeRequest { key: "gzip".into(), ..Default::default() }.encode_to_vec();

    let case = |name, body: &[u8]| Row::post(format!("gzip: {name}"), PUT, body.to_vec());
    let rows = [
        case("a put", &framed(1, &small)),
        case("an empty message", &framed(1, &gzip(b""))),
        case("in several parts", &framed(1, &in_parts)),
        case("above the limit of a request", &framed(1, &gzip(&put(1_600_000)))),
        case("a bomb of one gigabyte", &framed(1, &gzip(&vec![0; 1 << 20]).repeat(1024))),
        case("a wrong size", &framed(1, &with_size(1))),
        case("without its end", &framed(1, &small[..small.len() - 8])),
        case("cut off", &framed(1, &small)[..20]),
        case("of four gigabytes", b"\x01\xff\xff\xff\xffabc"),
        Row::post("gzip: what was written", RANGE, framed(1, &gzip(&range))),
    ];
    rows.map(|row| row.with("grpc-encoding", "gzip")).into()
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    GzEncoder::new(bytes, Compression::best()).read_to_end(&mut compressed).expect("compress");
    compressed
}

fn headers() -> Vec<Row> {
    let case = |name| Row::post(format!("header: {name}"), RANGE, framed(0, &get()));
    let compressed = |name| Row::post(format!("header: {name}"), RANGE, framed(1, &get()));
    vec![
        case("another subtype").with("content-type", "application/grpc+json"),
        case("the subtype of the format").with("content-type", "application/grpc+proto"),
        case("a parameter of the type").with("content-type", "application/grpc;charset=utf-8"),
        case("a word like the type").with("content-type", "application/grpcx"),
        case("another type").with("content-type", "application/json"),
        case("no type").without("content-type"),
        case("no te").without("te"),
        case("an unknown encoding").with("grpc-encoding", "nope"),
        compressed("an unknown encoding in use").with("grpc-encoding", "nope"),
        case("a known encoding that is not used").with("grpc-encoding", "gzip"),
        compressed("a known encoding of garbage").with("grpc-encoding", "gzip"),
        compressed("compressed with the encoding identity").with("grpc-encoding", "identity"),
        case("unknown encodings for the answer").with("grpc-accept-encoding", "nope,none"),
        case("a timeout without a unit").with("grpc-timeout", "100"),
        case("a timeout that is no number").with("grpc-timeout", "soon"),
        case("a timeout with an unknown unit").with("grpc-timeout", "1d"),
        case("a timeout with too many digits").with("grpc-timeout", "123456789S"),
        case("a timeout below zero").with("grpc-timeout", "-1S"),
        case("an empty timeout").with("grpc-timeout", ""),
        case("a long timeout").with("grpc-timeout", "99999999H"),
        case("binary metadata that is not base64").with("note-bin", "!!!"),
        case("reserved metadata").with("grpc-internal", "x"),
        case("an unknown value of hasleader").with("hasleader", "perhaps"),
        case("a leader is required").with("hasleader", "true"),
        case("a token").with("token", "nobody.7"),
        case("a token in the header authorization").with("authorization", "Bearer x"),
    ]
}

/// Authentication is not enabled, so the node must reject logins with this reason.
fn logins() -> Vec<Row> {
    let login = |name: &str, password: &str| {
        let login = AuthenticateRequest { name: name.into(), password: password.into() };
        let body = framed(0, &login.encode_to_vec());
        Row::post(format!("login: {name:?}"), AUTHENTICATE, body)
    };
    let latin_1 = framed(0, b"\x0a\x04root\x12\x04caf\xe9");
    vec![
        login("root", "secret"),
        login("", ""),
        Row::post("login: a password that is not UTF-8", AUTHENTICATE, latin_1),
    ]
}

fn paths() -> Vec<Row> {
    let case = |path: &str| Row::post(format!("path: {path}"), path, framed(0, &get()));
    let mut rows: Vec<Row> = [
        "/etcdserverpb.KV/Nope",
        "/etcdserverpb.KV/range",
        "/etcdserverpb.KV/",
        "/etcdserverpb.KV",
        "/etcdserverpb.kv/Range",
        "/other.Service/Range",
        "/nope",
        "/",
        "//",
        "/etcdserverpb.KV/Range/more",
        "/etcdserverpb.KV/Range?query=1",
        "/etcdserverpb.Watch/Nope",
    ]
    .into_iter()
    .map(case)
    .collect();
    for method in [Method::GET, Method::PUT, Method::DELETE, Method::HEAD, Method::OPTIONS] {
        let row = Row::post(format!("by {method}"), RANGE, framed(0, &get()));
        rows.push(row.with_method(method));
    }
    rows
}
