//! `outrider-trace`: decodes the `defmt` trace of the server image, given that image.

mod input;

use defmt_decoder::Table;
use input::{Item, Source};
use lexopt::prelude::*;
use object::Object;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::path::PathBuf;
use std::process::ExitCode;

const HELP: &str = "\
Decode the trace of Outrider's server image.

Usage: outrider-trace [--image IMAGE] [--stream] [FILE]

FILE, or standard input, is a log of the image's console. Each crash dump in it is
replaced by its events, and all other lines are copied.

Options:
      --image IMAGE  The image that wrote the trace [default: /usr/lib/outrider/outrider-image]
      --stream       The input is the output of the image's second serial port
  -h, --help         Print help
  -V, --version      Print version";

struct Options {
    image: PathBuf,
    source: Source,
    file: Option<PathBuf>,
}

fn main() -> ExitCode {
    let options = match parse_arguments() {
        Ok(Some(options)) => options,
        Ok(None) => return ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("outrider-trace: {error}; see outrider-trace --help");
            return ExitCode::from(2);
        }
    };
    let is_broken_pipe = |error: &io::Error| error.kind() == ErrorKind::BrokenPipe;
    match run(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.downcast_ref().is_some_and(is_broken_pipe) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("outrider-trace: {error}");
            ExitCode::FAILURE
        }
    }
}

/// `None` if the help or the version was asked for, and has been printed.
fn parse_arguments() -> Result<Option<Options>, lexopt::Error> {
    let image = "/usr/lib/outrider/outrider-image".into();
    let mut options = Options { image, source: Source::Console, file: None };
    let mut parser = lexopt::Parser::from_env();
    while let Some(argument) = parser.next()? {
        match argument {
            Long("image") => options.image = parser.value()?.into(),
            Long("stream") => options.source = Source::Stream,
            Value(file) if options.file.is_none() => options.file = Some(file.into()),
            Short('h') | Long("help") => {
                println!("{HELP}");
                return Ok(None);
            }
            Short('V') | Long("version") => {
                println!("outrider-trace {}", env!("CARGO_PKG_VERSION"));
                return Ok(None);
            }
            _ => return Err(argument.unexpected()),
        }
    }
    Ok(Some(options))
}

fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    // Opened first: the writer of a FIFO waits for that.
    let input: Box<dyn BufRead> = match &options.file {
        Some(path) => {
            let file = File::open(path).map_err(|error| format!("{}: {error}", path.display()))?;
            Box::new(BufReader::new(file))
        }
        None => Box::new(io::stdin().lock()),
    };
    let image = options.image.display();
    let (table, own_id) = fs::read(&options.image)
        .map_err(Box::from)
        .and_then(|elf| load(&elf))
        .map_err(|error| format!("{image}: {error}; name the server image with --image"))?;
    let (mut stdout, mut has_trace) = (io::stdout().lock(), false);
    input::read(input, options.source, |item| {
        let line = match item {
            Item::Text(text) => text,
            Item::Image(id) if id == own_id => format!("--- trace of image {id}"),
            Item::Image(id) => {
                return Err(io::Error::other(format!(
                    "the trace was written by image {id}, but {image} is {own_id}; name the \
                     right one with --image"
                )));
            }
            Item::End => "--- end of trace".to_owned(),
            Item::Frame(bytes) => {
                has_trace = true;
                let mut decoder = table.new_stream_decoder();
                decoder.received(&bytes);
                match decoder.decode() {
                    Ok(frame) => frame.display(false).to_string(),
                    Err(_) => format!("(cannot decode a frame of {} bytes)", bytes.len()),
                }
            }
        };
        writeln!(stdout, "{}", escape(&line))
    })?;
    match (has_trace, options.source) {
        (false, Source::Console) => {
            Err("the input has no crash dump; a stream needs --stream".into())
        }
        (false, Source::Stream) => Err("the input has no frames".into()),
        (true, _) => Ok(()),
    }
}

/// The image's format strings, and its build id in hex.
fn load(elf: &[u8]) -> Result<(Table, String), Box<dyn Error>> {
    let table = Table::parse(elf)?.ok_or("it has no defmt section")?;
    let file = object::File::parse(elf)?;
    let id = file.build_id()?.ok_or("it has no build id")?;
    Ok((table, id.iter().map(|byte| format!("{byte:02x}")).collect()))
}

/// Corrupt input must not send control sequences to the terminal.
fn escape(line: &str) -> String {
    let escape = |c: char| match c.is_control() {
        true => format!("\\u{:04x}", u32::from(c)),
        false => c.to_string(),
    };
    line.chars().map(escape).collect()
}
