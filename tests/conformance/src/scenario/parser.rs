//! The parser for `scenarios/*.scenario`.

use super::{Action, CloseMode, Expected, Scenario, Selector, Step, Window};
use crate::LANGUAGES;
use crate::pattern::Pattern;
use std::collections::BTreeSet;
use std::time::Duration;

/// The languages that drive the session themselves. The others share Rust's driver.
const SESSION_LANGUAGES: [&str; 2] = ["rust", "go"];

/// Parses the contents of a scenario file. `file` is used in error messages.
pub(crate) fn parse(file: &str, text: &str) -> Result<Vec<Scenario>, String> {
    let mut scenarios = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let number = index + 1;
        add_line(&mut scenarios, number, line.trim())
            .map_err(|error| format!("{file}:{number}: {error}"))?;
    }

    for scenario in &mut scenarios {
        if scenario.covers.is_empty() {
            return Err(format!("{file}: {} has no `covers` line", scenario.name));
        }
        scenario.estimated_duration = scenario.steps.iter().map(estimated_duration).sum();
        mark_cancellable(&mut scenario.steps);
    }
    Ok(scenarios)
}

/// Starts a new scenario, or adds a property or a step to the last one.
fn add_line(scenarios: &mut Vec<Scenario>, number: usize, line: &str) -> Result<(), String> {
    if line.is_empty() || line.starts_with('#') {
        return Ok(());
    }

    if let Some(name) = line.strip_prefix("== ") {
        scenarios.push(Scenario {
            name: name.trim().to_owned(),
            covers: String::new(),
            skip: Vec::new(),
            steps: Vec::new(),
            estimated_duration: Duration::ZERO,
        });
        return Ok(());
    }

    let scenario = scenarios
        .last_mut()
        .ok_or("step before the first `== name`")?;
    if let Some(covers) = line.strip_prefix("covers ") {
        covers.trim().clone_into(&mut scenario.covers);
    } else if line == "skip-bindings" {
        let bindings = LANGUAGES
            .into_iter()
            .filter(|name| !SESSION_LANGUAGES.contains(name));
        scenario.skip.extend(bindings.map(str::to_owned));
    } else if let Some(skip) = line.strip_prefix("skip ") {
        // The reason is required, but only as documentation.
        let (languages, _reason) = skip.split_once(':').ok_or("skip needs a reason")?;
        let languages = languages.split_whitespace().map(str::to_owned);
        scenario.skip.extend(languages);
    } else {
        scenario.steps.push(step(number, line)?);
    }
    Ok(())
}

/// Returns how long the step waits by design.
fn estimated_duration(step: &Step) -> Duration {
    let delay = match step.action {
        Action::Quiet { time } | Action::Sleep { time } | Action::NoConnect { time, .. } => time,
        _ => Duration::ZERO,
    };
    delay.max(step.when.map_or(Duration::ZERO, |window| window.from))
}

/// Flags operations that a later step interrupts, because some drivers start them differently.
///
/// A `cancel` interrupts the operation that it names, and a `close` may interrupt any `acquire`.
fn mark_cancellable(steps: &mut [Step]) {
    let mut cancelled = BTreeSet::new();
    let mut closes = false;
    for step in &*steps {
        match &step.action {
            Action::Do { op, verb, .. } if verb == "cancel" => {
                cancelled.insert(op.clone());
            }
            Action::Do { verb, .. } => closes |= verb == "close",
            _ => {}
        }
    }

    for step in steps {
        if let Action::Do {
            op,
            verb,
            cancellable,
            ..
        } = &mut step.action
        {
            *cancellable = cancelled.contains(op) || (closes && verb == "acquire");
        }
    }
}

/// Parses an action with an optional time window before it, such as `+1s..2s@mark a connects`.
fn step(line: usize, content: &str) -> Result<Step, String> {
    let mut when = None;
    let mut since = None;
    let mut rest = content;
    if let Some(timed) = content.strip_prefix('+') {
        let (timing, after) = timed
            .split_once(' ')
            .ok_or("expected a step after the time window")?;
        match timing.split_once('@') {
            Some((range, mark)) => {
                when = Some(window(range)?);
                since = Some(mark.to_owned());
            }
            None => when = Some(window(timing)?),
        }
        rest = after.trim_start();
    }

    let action = action(rest)?;
    if when.is_some() && !matches!(action, Action::Expect(_)) {
        return Err("only an expected event can have a time window".to_owned());
    }

    Ok(Step {
        line,
        text: content.to_owned(),
        when,
        since,
        action,
    })
}

/// Parses a step without its time window. It starts with a keyword, a connection or a node.
fn action(text: &str) -> Result<Action, String> {
    let (subject, rest) = text.split_once(' ').unwrap_or((text, ""));
    let words: Vec<String> = rest.split_whitespace().map(str::to_owned).collect();

    match subject {
        "node" => {
            let (name, settings) = words.split_first().ok_or("node needs a name")?;
            Ok(Action::Node {
                name: name.clone(),
                settings: settings
                    .iter()
                    .map(|word| word.split_once('=').unwrap_or((word, "")))
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .collect(),
            })
        }
        "client" => {
            let (nodes, options) = words.split_first().ok_or("client needs a list of nodes")?;
            Ok(Action::Open {
                nodes: nodes.split(',').map(str::to_owned).collect(),
                options: options
                    .iter()
                    .filter(|word| *word != "nowait")
                    .cloned()
                    .collect(),
                wait: !options.iter().any(|word| word == "nowait"),
            })
        }
        "do" => match words.as_slice() {
            [op, verb, arguments @ ..] => Ok(Action::Do {
                op: op.clone(),
                verb: verb.clone(),
                arguments: arguments.to_vec(),
                cancellable: false,
            }),
            _ => Err("do needs a number and a verb".to_owned()),
        },
        "expect" => {
            let (op, result) = rest.trim().split_once(' ').ok_or("expect needs a result")?;
            Ok(Action::Expect(Expected::Result {
                op: op.to_owned(),
                pattern: Pattern::parse(result.trim())?,
            }))
        }
        "pause" | "resume" => Ok(Action::Pause {
            paused: subject == "pause",
        }),
        "mark" => Ok(Action::Mark {
            name: rest.trim().to_owned(),
        }),
        "quiet" => Ok(Action::Quiet {
            time: time(rest.trim())?,
        }),
        "sleep" => Ok(Action::Sleep {
            time: time(rest.trim())?,
        }),
        subject if subject.contains('.') || ["*", "last"].contains(&subject) => {
            connection_action(connection(subject)?, rest)
        }
        node => node_action(node, &words),
    }
}

fn node_action(node: &str, words: &[String]) -> Result<Action, String> {
    let node = node.to_owned();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["connects"] => Ok(Action::Expect(Expected::Connect { node })),
        ["no", "connect", "for", duration] => Ok(Action::NoConnect {
            node,
            time: time(duration)?,
        }),
        ["accepted", count] => Ok(Action::Accepted {
            node,
            count: count.parse().map_err(|_| "accepted needs a number")?,
        }),
        _ => Err(format!("unknown step: {node} {}", words.join(" "))),
    }
}

fn connection_action(connection: Selector, rest: &str) -> Result<Action, String> {
    let (verb, argument) = rest.split_once(' ').unwrap_or((rest, ""));
    match (verb, argument) {
        ("<" | "<~", line) => Ok(Action::Expect(Expected::Request {
            connection,
            unordered: verb == "<~",
            pattern: Pattern::parse(line.trim())?,
        })),
        (">", line) => Ok(Action::Send {
            connection,
            text: format!("{line}\n"),
        }),
        (">>", line) => Ok(Action::Send {
            connection,
            text: unescape(line)?,
        }),
        ("closed", "by client") => Ok(Action::Expect(Expected::Disconnect {
            connection,
            reset: false,
        })),
        ("reset", "by client") => Ok(Action::Expect(Expected::Disconnect {
            connection,
            reset: true,
        })),
        ("close", "") => Ok(Action::Disconnect {
            connection,
            mode: CloseMode::Close,
        }),
        ("reset", "") => Ok(Action::Disconnect {
            connection,
            mode: CloseMode::Reset,
        }),
        ("half-close", "") => Ok(Action::Disconnect {
            connection,
            mode: CloseMode::HalfClose,
        }),
        _ => Err(format!("unknown connection step: {rest}")),
    }
}

fn connection(text: &str) -> Result<Selector, String> {
    match text.split_once('.') {
        None if text == "*" => Ok(Selector::All),
        None if text == "last" => Ok(Selector::Last),
        None => Err("expected a connection such as a.x".to_owned()),
        Some((node, "*")) => Ok(Selector::Node {
            node: node.to_owned(),
        }),
        Some((node, label)) => Ok(Selector::Labelled {
            node: node.to_owned(),
            label: label.to_owned(),
        }),
    }
}

/// Parses `200ms`, `3s` or a range such as `2.7s..3.3s`.
fn window(text: &str) -> Result<Window, String> {
    let (from, to) = text.split_once("..").unwrap_or((text, text));
    Ok(Window {
        from: time(from)?,
        to: time(to)?,
    })
}

fn time(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid duration: {text}");
    let (number, unit_in_seconds) = match text.strip_suffix("ms") {
        Some(number) => (number, 0.001),
        None => (text.strip_suffix('s').ok_or_else(invalid)?, 1.0),
    };
    let number: f64 = number.parse().map_err(|_| invalid())?;
    Ok(Duration::from_secs_f64(number * unit_in_seconds))
}

/// Expands `\r`, `\n`, `\\`, `\xHH` and `\*N;` (N copies of the previous character).
fn unescape(text: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = text.chars();
    while let Some(character) = rest.next() {
        if character != '\\' {
            out.push(character);
            continue;
        }

        match rest.next() {
            Some('n') => out.push('\n'),
            Some('r') => out.push('\r'),
            Some('\\') => out.push('\\'),
            Some('x') => {
                let digits: String = rest.by_ref().take(2).collect();
                let byte = u8::from_str_radix(&digits, 16).map_err(|_| format!("\\x{digits}"))?;
                out.push(byte_to_char(byte));
            }
            Some('*') => {
                let digits: String = rest.by_ref().take_while(|digit| *digit != ';').collect();
                let times: usize = digits.parse().map_err(|_| format!("\\*{digits}"))?;
                let last = out.pop().ok_or("nothing to repeat")?;
                out.extend(std::iter::repeat_n(last, times));
            }
            other => return Err(format!("unknown escape \\{}", other.unwrap_or(' '))),
        }
    }
    Ok(out)
}

/// A reply stays a `String` until its variables are replaced, and a `String` cannot hold arbitrary
/// bytes. So a byte above 0x7F is stored as the private-use character at this offset from it.
const RAW_BYTE_OFFSET: u32 = 0xF700;

fn byte_to_char(byte: u8) -> char {
    if byte.is_ascii() {
        return char::from(byte);
    }
    char::from_u32(RAW_BYTE_OFFSET + u32::from(byte)).expect("no surrogate is in that range")
}

/// Converts the output of [`unescape`] to raw bytes.
pub(crate) fn to_bytes(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for character in text.chars() {
        match u32::from(character).checked_sub(RAW_BYTE_OFFSET) {
            Some(byte @ 0x80..=0xFF) => out.push(byte as u8),
            _ => out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_step<'a>(scenario: &'a Scenario, text: &str) -> &'a Step {
        let found = scenario.steps.iter().find(|step| step.text == text);
        found.expect("the scenario has this step")
    }

    #[test]
    fn escapes_expand_to_raw_bytes_and_repetitions() {
        // A character is encoded as UTF-8, but `\xff` becomes a single byte.
        let text = unescape("é\\xff\\n").expect("valid escapes");
        assert_eq!(to_bytes(&text), [0xC3, 0xA9, 0xFF, b'\n']);

        // The count includes the character before the escape.
        assert_eq!(unescape("ax\\*3;b").as_deref(), Ok("axxxb"));
    }

    #[test]
    fn scenario_text_yields_steps_and_derived_properties() {
        let text = "== release-repeats
                    covers Clients
                    # comment
                    node a pings=manual
                    client a nowait lease=2
                    do 1 acquire k wait=5
                    a.x < A k 30 4.5..5 #1
                      a.x > A k 100 #1
                    +200ms expect 1 granted k 100
                    +2.7s..3.3s a connects
                    quiet 1.5s
                    do 1 cancel\n";
        let scenarios = parse("f", text).expect("valid scenario");
        assert_eq!(scenarios.len(), 1);

        let scenario = &scenarios[0];
        assert_eq!(scenario.name, "release-repeats");
        assert_eq!(scenario.covers, "Clients");
        assert!(scenario.interrupts());

        // The lines after the name, the `covers` line and the comment are the steps, in order.
        let step_lines: Vec<&str> = text.lines().skip(3).map(str::trim).collect();
        let steps: Vec<&str> = scenario
            .steps
            .iter()
            .map(|step| step.text.as_str())
            .collect();
        assert_eq!(steps, step_lines);

        // The estimate adds up the starts of the two time windows and the quiet period.
        assert_eq!(
            scenario.estimated_duration,
            Duration::from_millis(200 + 2700 + 1500)
        );

        let connects = find_step(scenario, "+2.7s..3.3s a connects");
        assert_eq!(
            connects.when,
            Some(Window {
                from: Duration::from_millis(2700),
                to: Duration::from_millis(3300)
            })
        );

        // The last step cancels the acquire.
        let acquire = find_step(scenario, "do 1 acquire k wait=5");
        assert!(matches!(
            &acquire.action,
            Action::Do {
                cancellable: true,
                ..
            }
        ));

        // A reply loses its indentation, and gains a newline.
        let reply = find_step(scenario, "a.x > A k 100 #1");
        assert!(matches!(
            &reply.action,
            Action::Send { text, .. } if text == "A k 100 #1\n"
        ));
    }

    #[test]
    fn errors_include_location() {
        for (text, expected) in [
            ("do 1 acquire k", "f:1: step before the first `== name`"),
            (
                "== a\ncovers Locks\n+1s a.x > T k",
                "f:3: only an expected event can have a time window",
            ),
            (
                "== a\ncovers Clients\nb jumps",
                "f:3: unknown step: b jumps",
            ),
            (
                "== a\ncovers Clients\na.x ! z",
                "f:3: unknown connection step: ! z",
            ),
            ("== a\nnode a", "f: a has no `covers` line"),
            (
                "== a\ncovers Clients\n+soon quiet 1s",
                "f:3: invalid duration: soon",
            ),
            (
                "== a\ncovers Clients\na.x >> \\q",
                "f:3: unknown escape \\q",
            ),
        ] {
            let error = parse("f", text).expect_err(text);
            assert_eq!(error, expected);
        }
    }
}
