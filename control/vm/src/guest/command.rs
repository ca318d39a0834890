//! One command in a guest, from its upload to its exit status.
//!
//! A command runs in the background and writes to files in the guest's `/tmp`, which the host polls. So output arrives
//! while the command runs, and several commands can share the guest's agent. All else lies in a directory in the guest's
//! memory, so a command also works while the guest's disk is full.
//!
//! | file | content |
//! |---|---|
//! | `script`, `pid`, `status` | the command, its process group and its exit status |
//! | `in`, `out` | one piece of input or of paced output. Its reader removes it. |
//! | `errors` | the standard error of a command with paced output, which needs nothing in `/tmp` |
//! | `in.pipe`, `out.pipe` | named pipes between the command and the loops that handle those pieces |
//! | `in.more`, `out.more` | named pipes on which the host tells those loops to go on |
//!
//! 1. Input and paced output take the space of one piece each (`input_and_paced_output_pass_unchanged`).
//! 2. A command sees the end of its input only if the source has reported it (`a_failed_source_is_no_end_of_input`).

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use files::{Result, disk, refuse};
use ha::stream::{CHUNK_BYTES, Frame};

use super::{Guest, in_guest};

/// The bytes of each output file in one answer.
const DOWNLOAD_BYTES: usize = 256 << 10;
/// The size that a piece of input should have. A piece of paced output has at most as much.
pub(crate) const PIECE_BYTES: usize = 1 << 20;
/// Changes to a directory in the guest's memory.
const ENTER_MEMORY: &str = "{ cd /dev/shm || cd /dev; } 2>/dev/null";
/// The bytes of a script in one request. Linux limits one argument to 128 KiB.
pub(super) const UPLOAD_BYTES: usize = 32 << 10;
const DISK_FULL: &str = "brickyard: the guest's disk is full, so output may be missing\n";
/// The shortest and the longest pause between two polls of a quiet command.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// What a source of input has to offer.
#[derive(Debug)]
pub(crate) enum Input {
    /// These bytes, which may be none.
    Bytes(Vec<u8>),
    End,
}

/// How a command is connected. By default it has no input, and its output gathers in the guest's `/tmp`.
#[derive(Default)]
pub(crate) struct Pipes<'a> {
    /// Is called when the command can take more input.
    pub input: Option<&'a mut dyn FnMut() -> Result<Input>>,
    /// The command waits while the host fetches its standard output, a whole piece at a time.
    pub is_paced: bool,
}

impl Pipes<'_> {
    /// The shell code that runs the script and writes its status. It has no single quote.
    fn supervise(&self, name: &str) -> String {
        let (mut before, mut after) = (String::new(), String::new());
        let mut redirections = String::from("3<&- 4<&-");
        if self.input.is_some() {
            before += "while read word <&3 && [ $word = more ]; do cat $own/in; rm $own/in; done >$own/in.pipe & \
                       feeder=$!; ";
            redirections += " <$own/in.pipe";
            after += "kill $feeder; ";
        }
        if self.is_paced {
            before += &format!(
                "while :; do dd bs=4096 count={} of=$own/out.new || exit; [ -s $own/out.new ] || exit 0; \
                 mv $own/out.new $own/out || exit; read word <&4; done <$own/out.pipe & drain=$!; ",
                PIECE_BYTES / 4096
            );
            redirections += " >$own/out.pipe 2>$own/errors";
            after += "wait $drain || status=255; ";
        } else {
            redirections += &format!(" >/tmp/{name}.1 2>/tmp/{name}.2");
            after += &format!("echo >/tmp/{name}.probe || status=$status!; ");
        }
        format!(
            "own=$PWD; cd /; {before}sh $own/script {redirections}; status=$?; {after}echo $status >$own/status"
        )
    }
}

/// One poll of a command.
#[derive(Debug)]
struct Progress {
    is_alive: bool,
    status: Option<i32>,
    is_disk_full: bool,
    /// The last piece of input has been passed on.
    takes_input: bool,
    outputs: [Vec<u8>; 2],
}

impl Progress {
    fn parse(answer: &str) -> Option<Progress> {
        let parts: Vec<String> = answer.split(',').map(|part| part.split_whitespace().collect()).collect();
        let [alive, status, has_input, output, errors] = &parts[..] else { return None };
        let outputs = [BASE64_STANDARD.decode(output).ok()?, BASE64_STANDARD.decode(errors).ok()?];
        let (is_disk_full, status) = (status.ends_with('!'), status.trim_end_matches('!').parse().ok());
        Some(Progress {
            is_alive: alive == "0",
            status,
            is_disk_full,
            takes_input: has_input != "0",
            outputs,
        })
    }
}

impl Guest {
    /// Runs a shell script as root, and returns its exit status.
    ///
    /// `take` gets each piece of output, and `None` after each poll. If it fails, the script gets `SIGTERM`.
    pub fn run(&self, script: &str, take: impl FnMut(Option<Frame>) -> Result<()>) -> Result<i32> {
        self.run_with(script, Pipes::default(), take)
    }

    /// The same with input or paced output.
    pub fn run_with(
        &self,
        script: &str,
        pipes: Pipes<'_>,
        mut take: impl FnMut(Option<Frame>) -> Result<()>,
    ) -> Result<i32> {
        let name = format!("brickyard.{}", disk::unique());
        let mut steps = vec![format!("{ENTER_MEMORY} && mkdir -m 700 {name} && cd {name} && : >script")];
        for chunk in script.as_bytes().chunks(UPLOAD_BYTES) {
            if steps.len() > 1 {
                let next = vec![format!("{ENTER_MEMORY} && cd {name}")];
                self.shell(&std::mem::replace(&mut steps, next).join(" && "))?;
            }
            steps.push(format!("echo {} | base64 -d >>script", BASE64_STANDARD.encode(chunk)));
        }
        if !pipes.is_paced {
            // Other users of the guest can neither read the files nor put links in their place.
            steps.push(format!(
                "(umask 077; set -C; : >/tmp/{name}.1 && : >/tmp/{name}.2 && : >/tmp/{name}.probe)"
            ));
        }
        if pipes.input.is_some() || pipes.is_paced {
            // A named pipe keeps a word only while a process has it open.
            steps.push("mkfifo in.pipe in.more out.pipe out.more && exec 3<>in.more 4<>out.more".into());
        }
        steps
            .push(format!("{{ setsid sh -c '{}' >/dev/null 2>&1 & echo $! >pid; }}", pipes.supervise(&name)));
        self.shell(&steps.join(" && "))?;
        let status = self.follow(&name, pipes, &mut take);
        let end = if status.is_ok() { String::new() } else { format!("kill -TERM -$(cat {name}/pid); ") };
        if let Err(error) = self.shell(&format!("{ENTER_MEMORY}; {end}rm -rf {name} /tmp/{name}.*")) {
            tracing::debug!(%error, "the command's files stay in the guest");
        }
        status
    }

    /// `word` is for the loop that passes on the input. `offsets` are the bytes that have been read of each output.
    fn poll(&self, name: &str, word: Option<&str>, offsets: [usize; 2], is_paced: bool) -> Result<Progress> {
        let read = |file: String, offset: usize| {
            format!("[ ! -s {file} ] || tail -c +{} {file} | head -c {DOWNLOAD_BYTES} | base64", offset + 1)
        };
        let (output, errors) = if is_paced {
            let piece = format!(
                "[ ! -e {name}/out ] || {{ base64 {name}/out && rm {name}/out && echo 1<>{name}/out.more; }}"
            );
            (piece, read(format!("{name}/errors"), offsets[1]))
        } else {
            (read(format!("/tmp/{name}.1"), offsets[0]), read(format!("/tmp/{name}.2"), offsets[1]))
        };
        let signal = word.map(|word| format!("echo {word} 1<>{name}/in.more; ")).unwrap_or_default();
        let state = format!(
            "read pid <{name}/pid && kill -0 $pid; echo $?,; read status <{name}/status; echo $status,; \
             [ -e {name}/in ]; echo $?,"
        );
        let line = format!("{ENTER_MEMORY}; {{ {signal}{state}; {output}; echo ,; {errors}; }} 2>/dev/null");
        match Progress::parse(&self.shell(&line)?) {
            Some(progress) => Ok(progress),
            None => {
                refuse("the guest's answer is invalid: it needs sh, base64, head, tail and setsid".into())
            }
        }
    }

    /// Uploads the next piece of input. Returns the word that the guest's loop is to get.
    fn feed(&self, name: &str, pipes: &mut Pipes<'_>) -> Result<Option<&'static str>> {
        match pipes.input.as_mut().map(|next| next()).transpose()? {
            Some(Input::Bytes(bytes)) if !bytes.is_empty() => {
                in_guest(self.agent().append(&format!("{ENTER_MEMORY} && cat >>{name}/in"), &bytes))?;
                Ok(Some("more"))
            }
            Some(Input::End) => {
                pipes.input = None;
                Ok(Some("end"))
            }
            _ => Ok(None),
        }
    }

    fn follow(
        &self,
        name: &str,
        mut pipes: Pipes<'_>,
        take: &mut impl FnMut(Option<Frame>) -> Result<()>,
    ) -> Result<i32> {
        let (mut offsets, mut pause, mut word) = ([0, 0], PAUSE_MIN, None);
        loop {
            let Progress { is_alive, status, is_disk_full, takes_input, outputs } =
                self.poll(name, word.take(), offsets, pipes.is_paced)?;
            let has_more = outputs.iter().any(|output| output.len() == DOWNLOAD_BYTES)
                || (pipes.is_paced && !outputs[0].is_empty());
            for ((output, offset), frame) in
                outputs.iter().zip(&mut offsets).zip([Frame::Output, Frame::Errors])
            {
                *offset += output.len();
                output.chunks(CHUNK_BYTES).try_for_each(|chunk| take(Some(frame(chunk.to_vec()))))?;
            }
            match status {
                Some(_) if has_more => {}
                Some(status) if is_disk_full => {
                    return take(Some(Frame::Errors(DISK_FULL.into()))).map(|()| status);
                }
                Some(status) => return Ok(status),
                None if !is_alive && !has_more => {
                    return refuse("the command has vanished: the guest has restarted or killed it".into());
                }
                None if takes_input => word = self.feed(name, &mut pipes)?,
                None => {}
            }
            if has_more || word.is_some() {
                pause = PAUSE_MIN;
            } else {
                std::thread::sleep(pause);
                pause = PAUSE_MAX.min(pause * 2);
            }
            take(None)?;
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::guest::tests::with_guest;

    /// The exit status, the output and the errors.
    fn run(guest: &Guest, script: &str, pipes: Pipes<'_>) -> Result<(i32, Vec<u8>, Vec<u8>)> {
        let (mut output, mut errors) = (Vec::new(), Vec::new());
        let status = guest.run_with(script, pipes, |frame| {
            match frame {
                Some(Frame::Output(bytes)) => output.extend(bytes),
                Some(Frame::Errors(bytes)) => errors.extend(bytes),
                _ => {}
            }
            Ok(())
        })?;
        Ok((status, output, errors))
    }

    #[test]
    fn a_long_script_with_binary_output_runs_through_the_line_port() {
        let script =
            "# it's a comment\n".repeat(5000) + "head -c 600000 /dev/zero; printf 'a,\\377' >&2; exit 3";
        let (status, output, errors) = with_guest(|guest| run(guest, &script, Pipes::default())).unwrap();
        assert_eq!((status, output == vec![0; 600_000], errors), (3, true, b"a,\xff".to_vec()));
    }

    #[test]
    fn input_and_paced_output_pass_unchanged() {
        let piece: Vec<u8> = (0..40_000u32).map(|number| (number % 251) as u8).collect();
        let mut pieces = [piece.clone(), Vec::new(), piece.clone()].into_iter();
        let mut input = || Ok(pieces.next().map_or(Input::End, Input::Bytes));
        let pipes = Pipes { input: Some(&mut input), is_paced: true };
        let (status, output, errors) =
            with_guest(|guest| run(guest, "cat; head -c 2500000 /dev/zero; echo why >&2; exit 4", pipes))
                .unwrap();
        assert_eq!(errors, b"why\n");
        assert!(status == 4 && output == [&piece[..], &piece, &vec![0; 2_500_000]].concat());
    }

    #[test]
    fn a_command_may_end_before_its_input() {
        let mut endless = || Ok(Input::Bytes(b"line\n".to_vec()));
        let pipes = Pipes { input: Some(&mut endless), is_paced: false };
        let (status, output, _) = with_guest(|guest| run(guest, "head -n 1", pipes)).unwrap();
        assert_eq!((status, output), (0, b"line\n".to_vec()));
    }

    #[test]
    fn a_failed_source_is_no_end_of_input() {
        let dir = tempfile::tempdir().unwrap();
        let [lock, ended] = ["lock", "ended"].map(|name| dir.path().join(name));
        let script = format!("flock {} sh -c 'echo >{0}; cat; : >{}'", lock.display(), ended.display());
        let mut failing = || match std::fs::read(&lock).is_ok_and(|text| !text.is_empty()) {
            true => refuse("the client has disconnected".into()),
            false => Ok(Input::Bytes(Vec::new())),
        };
        let pipes = Pipes { input: Some(&mut failing), is_paced: false };
        assert!(with_guest(|guest| run(guest, &script, pipes)).is_err());
        // The lock is free when all processes of the command have ended.
        std::fs::File::open(&lock).unwrap().lock().unwrap();
        assert!(!ended.exists());
    }
}
