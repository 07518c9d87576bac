//! `rialto registry`: manages the cluster's registry credentials.

use std::io::{self, IsTerminal, Read};

use rialto_client::Client;
use rialto_protocol::api::{LoginBody, LoginRow, ObjectKind};

use super::in_use::Removal;
use crate::args::{Login, Logout, Registry};
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::{human, table, terminal};

/// The maximum length of a password or token.
const PASSWORD_BYTES_MAX: u64 = 16 << 10;

pub async fn registry(client: &Client, out: Output, command: Registry) -> Result<(), Failure> {
    match command {
        Registry::Login(options) => login(client, out, options).await,
        Registry::Ls => list(client, out).await,
        Registry::Logout(options) => logout(client, out, options).await,
    }
}

async fn list(client: &Client, out: Output) -> Result<(), Failure> {
    let logins = client.logins().await?.data.logins;
    if logins.is_empty() {
        report("no registry credentials yet; add them with `rialto registry login REGISTRY -u NAME`");
    }
    out.data(&logins, || rows(&logins))
}

pub async fn login(client: &Client, out: Output, login: Login) -> Result<(), Failure> {
    let (Some(registry), Some(user)) = (login.registry, login.user) else { return list(client, out).await };
    let password = password(login.password_stdin, &format!("Password for {user} at {registry}: "))?;
    let set = client.log_in(&registry, &LoginBody { user, password }, login.unchecked).await?.data;
    let how = if login.unchecked { "; the credentials were not verified" } else { "" };
    report(format!("logged in to {} on all machines{how}", set.name));
    out.data(&set, String::new)
}

pub async fn logout(client: &Client, out: Output, logout: Logout) -> Result<(), Failure> {
    Removal::of(ObjectKind::Login, &logout.registry).confirm(client, logout.yes).await?;
    let row = client.log_out(&logout.registry).await?.data;
    report(format!("logged out of {}", row.registry));
    out.data(&row, String::new)
}

/// Reads the password from stdin without its trailing newline, or prompts for it without echo.
pub(super) fn password(piped: bool, question: &str) -> Result<String, Failure> {
    let wrong = |error: io::Error| Failure::new(Exit::Failed, format!("stdin: {error}"));
    if !piped && !io::stdin().is_terminal() {
        let failure = Failure::usage("cannot prompt for the password: stdin is not a terminal");
        return Err(failure.hint("pass --password-stdin to read it from stdin"));
    }
    let text = match piped {
        true => {
            let mut text = String::new();
            io::stdin().lock().take(PASSWORD_BYTES_MAX + 1).read_to_string(&mut text).map_err(wrong)?;
            text
        }
        false => terminal::read_password(question).map_err(wrong)?,
    };
    let password = text.trim_end_matches(['\r', '\n']);
    match password.len() as u64 {
        0 => Err(Failure::new(Exit::Refused, "the password is empty")),
        length if length > PASSWORD_BYTES_MAX => {
            Err(Failure::new(Exit::Refused, format!("the password is longer than {PASSWORD_BYTES_MAX} bytes")))
        }
        _ => Ok(password.to_owned()),
    }
}

fn rows(logins: &[LoginRow]) -> String {
    if logins.is_empty() {
        return String::new();
    }
    let cells = |row: &LoginRow| vec![row.registry.clone(), human::time(&row.set_at)];
    table::table(&["REGISTRY", "SET"], &[], &logins.iter().map(cells).collect::<Vec<_>>())
}
