//! Three nodes in one process. A value written on one node is read on another. Then the leader is
//! stopped, and the other two carry on.
//!
//! `cargo run -p balsa-examples --bin three_nodes`

use std::error::Error;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use balsa_node::{Client, Node};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    let addresses = free_addresses()?;
    let mut nodes = Vec::new();
    for name in NAMES {
        nodes.push((name, start(name, &addresses, directory.path()).await?));
    }

    let (writer_name, writer) = &nodes[0];
    let (reader_name, reader) = &nodes[1];
    writer.client().put("colour", "green").await?;
    let found = colour(&reader.client()).await?;
    println!("written on {writer_name}, read on {reader_name}: {found}");

    let leader = leader(&writer.client()).await?;
    let position = nodes.iter().position(|(_, node)| node.client().header().member.0 == leader);
    let (name, node) = nodes.remove(position.ok_or("the leader is unknown")?);
    node.stop().await?;
    println!("{name} was the leader, and ended: stopped");

    let (writer_name, writer) = &nodes[0];
    let (reader_name, reader) = &nodes[1];
    writer.client().put("colour", "blue").await?;
    let found = colour(&reader.client()).await?;
    println!("written on {writer_name}, read on {reader_name}: {found}");

    for (name, node) in nodes {
        node.stop().await?;
        println!("{name} ended: stopped");
    }
    Ok(())
}

/// Starts a member. Every member gets the same list of initial members.
async fn start(
    name: &str,
    addresses: &[SocketAddr],
    directory: &Path,
) -> Result<Node, Box<dyn Error>> {
    let mut builder = Node::builder().name(name).data_dir(directory.join(name));
    for (initial_member, address) in NAMES.into_iter().zip(addresses) {
        builder = builder.initial_members([(initial_member, format!("http://{address}"))]);
    }
    Ok(builder.start().await?)
}

/// Does a linearizable read, which sees every write that any node acknowledged earlier.
async fn colour(client: &Client) -> Result<String, Box<dyn Error>> {
    let found = client.get("colour").await?.ok_or("an acknowledged write is missing")?;
    Ok(String::from_utf8_lossy(&found.value).into_owned())
}

/// Waits for a leader and returns its id.
async fn leader(client: &Client) -> Result<u64, Box<dyn Error>> {
    let mut leadership = client.cluster().replica().leadership();
    let known = leadership.wait_for(|now| now.leader.is_some()).await?;
    Ok(known.leader.ok_or("there is no leader")?.0)
}

/// Finds free loopback addresses. They are bound at the same time, so that the ports differ.
fn free_addresses() -> std::io::Result<[SocketAddr; 3]> {
    let bind = || TcpListener::bind(("127.0.0.1", 0));
    let [first, second, third] = [bind()?, bind()?, bind()?];
    Ok([first.local_addr()?, second.local_addr()?, third.local_addr()?])
}
