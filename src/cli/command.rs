//! Chooses the command by the program's name and its first arguments.

use std::path::Path;

use crate::{
    flags::{Problem, go::quote},
    suggest,
};

/// The command that the first arguments select, with the arguments for the command itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    Up(&'a [String]),
    Server(&'a [String]),
    Gateway(&'a [String]),
    /// etcd's `gateway start`.
    GatewayStart(Vec<String>),
    /// etcd's `grpc-proxy start`.
    ProxyStart(Vec<String>),
    Top(&'a [String]),
    Quota(&'a [String]),
    Tap(&'a [String]),
    Policy(&'a [String]),
    Ctl(&'a str, &'a [String]),
    Utl(Vec<String>),
    Bench(&'a [String]),
    Doctor(&'a [String]),
    Dashboards(&'a [String]),
    Demo(&'a [String]),
    Completion(&'a [String]),
    /// The call of a completion script, with the typed words.
    Complete(&'a [String]),
    Man(&'a [String]),
    OpenApi,
    Version,
    Help(Option<&'a str>),
}

/// Every word that a command line may begin with.
pub const COMMANDS: [&str; 19] = [
    "up",
    "server",
    "gateway",
    "grpc-proxy",
    "top",
    "quota",
    "tap",
    "policy",
    "ctl",
    "utl",
    "bench",
    "doctor",
    "demo",
    "dashboards",
    "completion",
    "man",
    "openapi",
    "version",
    "help",
];

/// Tools of etcd that `forebay utl` replaces if it is called by their names.
const TOOLS: [(&str, &[&str]); 3] =
    [("etcdutl", &[]), ("etcd-dump-db", &["dump-db"]), ("etcd-dump-logs", &["dump-logs"])];

impl Command<'_> {
    /// Returns true if the command runs a member or a gateway.
    pub fn is_role(&self) -> bool {
        use Command::{Gateway, GatewayStart, ProxyStart, Server, Up};
        matches!(self, Up(_) | Server(_) | Gateway(_) | GatewayStart(_) | ProxyStart(_))
    }

    /// Chooses the command. `arguments` begin with the program's name, which also selects the command.
    pub fn read(arguments: &[String]) -> Result<Command<'_>, (u8, Problem)> {
        let (program, rest) = arguments.split_first().map_or(("forebay", [].as_slice()), |(name, rest)| (name, rest));
        let first = rest.first().map(String::as_str);
        let name = Path::new(program).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some((_, words)) = TOOLS.iter().find(|(tool, _)| *tool == name) {
            return Ok(Command::Utl(words.iter().map(|word| (*word).to_owned()).chain(rest.iter().cloned()).collect()));
        }
        if name == "etcdctl" {
            return Ok(Command::Ctl("etcdctl", rest));
        }
        if name == "etcd" {
            return match first {
                Some(proxy @ ("gateway" | "grpc-proxy")) => etcd_proxy(proxy, &rest[1..]),
                _ => Ok(Command::Server(rest)),
            };
        }
        if let [command, separator, typed @ ..] = rest
            && (command.as_str(), separator.as_str()) == ("__complete", "--")
        {
            return Ok(Command::Complete(typed));
        }
        // Under an unknown name, the binary requires a command. Otherwise it would start a server when the user expects
        // some other tool.
        let is_command = |word| COMMANDS.contains(&word) || ["--version", "--help", "-h"].contains(&word);
        if !name.starts_with("forebay") && !first.is_some_and(is_command) {
            let tools = TOOLS.map(|(tool, _)| tool).join(", ");
            let example = if name.contains("ctl") { "ctl get KEY" } else { "up" };
            let hint =
                format!("name the binary forebay, etcd, etcdctl, {tools}, or give a command, as in `{name} {example}`");
            return Err((2, Problem::new(format!("unknown program name {}", quote(name))).hint(hint)));
        }
        let Some((first, after)) = rest.split_first() else { return Ok(Command::Up(rest)) };
        // etcdctl has a page for each of its commands.
        if first != "ctl"
            && let Some(topic) = help_wanted(first, after)
        {
            return Ok(Command::Help(topic));
        }
        match first.as_str() {
            "up" => Ok(Command::Up(after)),
            "server" => Ok(Command::Server(after)),
            "gateway" if after.first().is_some_and(|word| word == "start") => {
                Ok(Command::GatewayStart(after[1..].to_vec()))
            }
            "gateway" => Ok(Command::Gateway(after)),
            "grpc-proxy" if after.first().is_some_and(|word| word == "start") => {
                Ok(Command::ProxyStart(after[1..].to_vec()))
            }
            "grpc-proxy" if after.is_empty() => Ok(Command::Help(Some("grpc-proxy"))),
            "grpc-proxy" => {
                let problem = Problem::new(format!("unexpected {}", quote(&after[0])));
                Err((2, problem.hint("use `forebay grpc-proxy start`")))
            }
            "top" => Ok(Command::Top(after)),
            "quota" => Ok(Command::Quota(after)),
            "tap" => Ok(Command::Tap(after)),
            "policy" => Ok(Command::Policy(after)),
            "ctl" => Ok(Command::Ctl("forebay ctl", after)),
            "utl" => Ok(Command::Utl(after.to_vec())),
            "bench" => Ok(Command::Bench(after)),
            "doctor" => Ok(Command::Doctor(after)),
            "completion" => Ok(Command::Completion(after)),
            "man" => Ok(Command::Man(after)),
            "openapi" | "version" if !is_ignored_format(after) => {
                let problem = Problem::new(format!("unexpected {}", quote(&after[0])));
                Err((2, problem.hint(format!("{first} takes no arguments"))))
            }
            "openapi" => Ok(Command::OpenApi),
            "version" | "--version" | "-version" | "-V" => Ok(Command::Version),
            "demo" => Ok(Command::Demo(after)),
            "dashboards" => Ok(Command::Dashboards(after)),
            flag if flag.starts_with('-') => Ok(Command::Up(rest)),
            other => {
                let hint = match suggest::nearest(other, COMMANDS) {
                    Some(near) => format!("did you mean `forebay {near}`? `forebay help` lists the commands"),
                    None => "`forebay help` lists the commands".to_owned(),
                };
                Err((2, Problem::new(format!("unknown command {}", quote(other))).hint(hint)))
            }
        }
    }
}

/// Returns true for no words, and for those that ask for a format. The first release ignored all words after `version`
/// and `openapi`, so scripts may have these.
fn is_ignored_format(words: &[String]) -> bool {
    let names_format =
        |word: &String| ["--short", "--json", "-o", "--output"].iter().any(|flag| word.starts_with(flag));
    words.first().is_none_or(names_format)
}

/// Reads the arguments of `etcd gateway` or `etcd grpc-proxy`. As in etcd, flags may stand before `start`.
fn etcd_proxy<'a>(proxy: &'a str, args: &[String]) -> Result<Command<'a>, (u8, Problem)> {
    let Some(at) = args.iter().position(|word| word == "start") else {
        if args.is_empty() || help_wanted(proxy, args).is_some() {
            return Ok(Command::Help(Some(proxy)));
        }
        let problem = Problem::new(format!("unexpected {}", quote(&args[0])));
        return Err((1, problem.hint(format!("use `etcd {proxy} start`"))));
    };
    let flags = [&args[..at], &args[at + 1..]].concat();
    Ok(if proxy == "gateway" { Command::GatewayStart(flags) } else { Command::ProxyStart(flags) })
}

/// Returns the topic if the command line asks for help: by a flag at any place, or by the word `help` before or after a
/// command. The outer `Option` is `None` if it does not.
fn help_wanted<'a>(first: &'a str, after: &'a [String]) -> Option<Option<&'a str>> {
    let is_flag = |word: &str| ["--help", "-help", "-h"].contains(&word);
    let mut words = after.iter().map(String::as_str).take_while(|word| *word != "--");
    if first == "help" || is_flag(first) {
        return Some(words.find(|word| !word.starts_with('-') && *word != "help"));
    }
    let is_wanted = after.first().is_some_and(|word| word == "help") || words.any(is_flag);
    if !COMMANDS.contains(&first) || !is_wanted {
        return None;
    }
    let forwards = first == "gateway" && after[0] == "start";
    Some(Some(if forwards { "gateway start" } else { first }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn the_first_word_picks_the_command() {
        for (line, want) in [
            ("forebay", "Up([])"),
            ("/usr/bin/forebay --name=a", "Up([\"--name=a\"])"),
            ("forebay up --name=a", "Up([\"--name=a\"])"),
            ("forebay server --name a", "Server([\"--name\", \"a\"])"),
            ("forebay gateway", "Gateway([])"),
            ("forebay gateway start --endpoints=a", "GatewayStart([\"--endpoints=a\"])"),
            ("forebay grpc-proxy start", "ProxyStart([])"),
            ("forebay grpc-proxy", "Help(Some(\"grpc-proxy\"))"),
            ("/usr/bin/etcd gateway start --endpoints=a", "GatewayStart([\"--endpoints=a\"])"),
            ("etcd grpc-proxy start --endpoints=a", "ProxyStart([\"--endpoints=a\"])"),
            ("etcd gateway", "Help(Some(\"gateway\"))"),
            ("forebay policy check a.yaml", "Policy([\"check\", \"a.yaml\"])"),
            ("forebay bench put", "Bench([\"put\"])"),
            ("forebay policy apply --help", "Help(Some(\"policy\"))"),
            ("forebay bench put --rate 5 -h", "Help(Some(\"bench\"))"),
            ("forebay top help", "Help(Some(\"top\"))"),
            ("forebay --help policy", "Help(Some(\"policy\"))"),
            ("forebay help policy apply", "Help(Some(\"policy\"))"),
            ("forebay help help", "Help(None)"),
            ("forebay gateway start --help", "Help(Some(\"gateway start\"))"),
            ("forebay ctl get --help", "Ctl(\"forebay ctl\", [\"get\", \"--help\"])"),
            ("forebay ctl get -- -h", "Ctl(\"forebay ctl\", [\"get\", \"--\", \"-h\"])"),
            ("forebay version", "Version"),
            ("forebay --version", "Version"),
            ("forebay -h", "Help(None)"),
            ("forebay help server", "Help(Some(\"server\"))"),
            ("/usr/local/bin/etcd", "Server([])"),
            ("etcd server", "Server([\"server\"])"),
            ("etcd --version", "Server([\"--version\"])"),
            ("/opt/renamed up", "Up([])"),
            ("renamed --version", "Version"),
            ("./forebay-0.1.0", "Up([])"),
            ("forebay ctl get a", "Ctl(\"forebay ctl\", [\"get\", \"a\"])"),
            ("/bin/etcdctl get a", "Ctl(\"etcdctl\", [\"get\", \"a\"])"),
            ("forebay utl hashkv db", "Utl([\"hashkv\", \"db\"])"),
            ("/bin/etcdutl hashkv db", "Utl([\"hashkv\", \"db\"])"),
            ("etcd-dump-db hash d", "Utl([\"dump-db\", \"hash\", \"d\"])"),
            ("etcd-dump-logs d", "Utl([\"dump-logs\", \"d\"])"),
        ] {
            let words = words(line);
            assert_eq!(format!("{:?}", Command::read(&words).expect("a command")), want, "{line}");
        }
        assert_eq!(Command::read(&[]), Ok(Command::Up(&[])));
    }

    #[test]
    fn an_unknown_program_name_lists_the_known_ones() {
        for line in ["/usr/bin/etcd-dump-metrics", "etcd-dump-metrics --name a", "renamed nonsense"] {
            let line = words(line);
            let (status, problem) = Command::read(&line).expect_err("no such name");
            assert_eq!(status, 2);
            assert!(problem.text.starts_with("unknown program name \""), "{}", problem.text);
            let hint = problem.hint.expect("a hint");
            for name in ["forebay", "etcd", "etcdctl", "etcdutl", "etcd-dump-db", "etcd-dump-logs"] {
                assert!(hint.contains(name), "{hint}");
            }
        }
    }

    #[test]
    fn an_unknown_command_names_the_nearest() {
        let line = words("forebay gatway");
        let (status, problem) = Command::read(&line).expect_err("no such command");
        assert_eq!((status, problem.text.as_str()), (2, "unknown command \"gatway\""));
        assert!(problem.hint.expect("a hint").contains("`forebay gateway`"));
    }
}
