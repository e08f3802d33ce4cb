//! The client port of the examples: one request and one response per line, as with `nc`.

use balsa_raft::{BoxError, ReplicatedNode, StateMachine};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

/// Serves each connection in its own task. A response begins with `ok` or `error`.
pub(crate) async fn serve<F>(
    address: &str,
    respond: impl Fn(String) -> F + Clone + Send + 'static,
) -> Result<(), BoxError>
where
    F: Future<Output = Result<String, BoxError>> + Send,
{
    let listener = TcpListener::bind(address).await?;
    loop {
        let (reader, mut writer) = listener.accept().await?.0.into_split();
        let respond = respond.clone();
        tokio::spawn(async move {
            let mut lines = BufReader::new(reader).lines();
            while let Some(line) = lines.next_line().await? {
                let response = match respond(line).await {
                    Ok(text) => format!("ok {text}\n"),
                    Err(error) => format!("error {error}\n"),
                };
                writer.write_all(response.as_bytes()).await?;
            }
            Ok::<_, std::io::Error>(())
        });
    }
}

/// Responds to `members` (the voters), `leader` and `remove NAME`.
pub(crate) async fn administer(
    node: &ReplicatedNode<impl StateMachine>,
    line: &str,
) -> Result<String, BoxError> {
    node.read(|_| ()).await?;
    let mut names = Vec::new();
    for member in node.members() {
        match line.split_once(' ').unwrap_or((line, "")) {
            ("members", "") if !member.is_learner => {}
            ("leader", "") if node.leader() == Some(member.id) => {}
            ("remove", name) if name == member.name => node.remove_member(member.id).await?,
            _ => continue,
        }
        names.push(member.name);
    }
    names.sort();
    if names.is_empty() { Err("unknown request or member".into()) } else { Ok(names.join(" ")) }
}
