//! An embedded node that serves etcd's API.
//!
//! `cargo run -p balsa-examples --example serve`

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = balsa_node::Node::builder().data_dir("colours-data").start().await?;
    let _server = node.serve("127.0.0.1:2379")?;
    node.wait().await?;
    Ok(())
}
