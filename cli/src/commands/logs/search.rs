//! `rialto logs` with `--grep`, `--all` or a time range: prints the lines that the machines select from all their logs.

use std::collections::BTreeSet;

use rialto_client::{Client, Error, Part};
use rialto_operations::logs::{Excerpt, SearchLine, Tail};
use rialto_protocol::api::ErrorCode;

use super::{Merger, Printer};
use crate::args::{Format, Logs};
use crate::exit::{self, Exit, Failure, is_unknown_route};
use crate::output::{pass, report};

/// The size at which text is written out.
const WRITE_BYTES: usize = 64 << 10;
/// The memory that an excerpt needs apart from its lines, in bytes.
const OVERHEAD_BYTES: usize = 128;

/// Runs the search. `tasks` are those that the cluster knows. Returns `None` if an older peer cannot search, and the
/// command needs only what that peer can serve.
pub(super) async fn search(
    client: &Client,
    logs: &Logs,
    names: &[&str],
    part: Part,
    tasks: &BTreeSet<&str>,
    printer: &mut Printer,
) -> Result<Option<Exit>, Failure> {
    let mut may_fall_back = logs.grep.is_none() && !logs.all;
    let open = async |name: &str| client.search_logs(name, logs.grep.as_deref(), logs.ignore_case, part).await;
    let Some((first, others)) = names.split_first() else { return Ok(None) };
    let mut others = others.iter();
    let mut lines = match open(first).await {
        Err(error) if is_unknown_route(&error) => {
            let failure = Failure::new(Exit::Refused, "this peer is too old to search logs");
            return if may_fall_back { Ok(None) } else { Err(failure.hint("upgrade it, or use another peer")) };
        }
        opened => opened?,
    };
    let mut first_task = tasks.first().map(ToString::to_string);
    let mut tail = part.tail.map(|lines| Tail::new(lines as usize));
    let (mut held, mut bytes, mut problems) = (Vec::new(), 0, Vec::new());
    let (mut writer, mut worst) = (Writer::default(), Exit::Done);
    let ended = loop {
        match lines.next().await {
            Ok(Some(SearchLine::Output(excerpt))) => {
                printer.many |= *first_task.get_or_insert_with(|| excerpt.task.clone()) != excerpt.task;
                if let Some(tail) = &mut tail {
                    tail.add(excerpt);
                    continue;
                }
                bytes += excerpt.data.len() + OVERHEAD_BYTES;
                held.push(excerpt);
                if bytes > Merger::BYTES_MAX {
                    (bytes, may_fall_back) = (0, false);
                    writer.print(printer, std::mem::take(&mut held))?;
                }
            }
            Ok(Some(SearchLine::Failed(problem))) if problem.code == ErrorCode::NotSupported && may_fall_back => {
                return Ok(None);
            }
            Ok(Some(SearchLine::Failed(problem))) if problem.code == ErrorCode::NotFound => {
                break Err(Error::Refused(problem));
            }
            Ok(Some(SearchLine::Failed(problem))) => {
                worst = exit::of_code(problem.code);
                problems.push(format!("rialto: {}", problem.message));
            }
            Ok(Some(SearchLine::Skipped(problem))) => problems.push(format!("warning: {}", problem.message)),
            Ok(Some(_)) => {}
            // The names take turns. Their lines are sorted together before they are printed.
            Ok(None) => {
                let Some(name) = others.next() else { break Ok(()) };
                match open(name).await {
                    Ok(next) => lines = next,
                    Err(error) => break Err(error),
                }
            }
            Err(error) => break Err(error),
        }
    };
    writer.print(printer, tail.map_or(held, Tail::finish))?;
    problems.into_iter().for_each(report);
    ended?;
    Ok(Some(worst))
}

/// Prints excerpts with few system calls.
#[derive(Default)]
struct Writer {
    /// The streams whose last line has no end yet.
    unfinished: BTreeSet<String>,
}

impl Writer {
    fn print(&mut self, printer: &mut Printer, mut excerpts: Vec<Excerpt>) -> Result<(), Failure> {
        excerpts.sort_by_key(|excerpt| excerpt.at);
        if printer.out.format == Format::Json {
            return excerpts.into_iter().try_for_each(|excerpt| printer.out.json_line(&SearchLine::Output(excerpt)));
        }
        printer.width = excerpts.iter().map(|excerpt| excerpt.task.len()).fold(printer.width, usize::max);
        for run in excerpts.chunk_by(|one, next| one.stream == next.stream) {
            let (stream, mut text) = (&run[0].stream, Vec::new());
            for Excerpt { task, at, data, .. } in run {
                // An attempt's output begins on a new line.
                if self.unfinished.remove(stream) {
                    text.push(b'\n');
                }
                match printer.has_prefix() {
                    true => text.extend(printer.prefixed(task, *at, data)),
                    false => text.extend_from_slice(data),
                }
                if !text.ends_with(b"\n") {
                    self.unfinished.insert(stream.clone());
                }
                if text.len() >= WRITE_BYTES {
                    pass(stream, &std::mem::take(&mut text))?;
                }
            }
            pass(stream, &text)?;
        }
        Ok(())
    }
}
