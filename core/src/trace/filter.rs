//! Log levels, topics, and the filter syntax that the `outrider` program and the image share.
//!
//! ```text
//! FILTER    = DIRECTIVE { ("," | "+") DIRECTIVE }
//! DIRECTIVE = LEVEL | TOPIC "=" LEVEL
//! ```
//!
//! `+` is for mount options, where a comma ends the option.

use core::fmt;

/// Severity, from the most to the least severe. The numbers up to 7 are those of syslog(3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    /// An operation has failed, or data is lost.
    Error = 3,
    /// A condition that an operator should look at.
    Warning = 4,
    /// A change of state, such as a new leader. The default.
    Notice = 5,
    /// Routine events, such as a client that connects.
    Info = 6,
    /// Each step of a request, revocation, transaction or election.
    Debug = 7,
    /// Each message, heartbeat and block I/O.
    Trace = 8,
}

impl Level {
    /// All levels, the most severe first.
    pub const ALL: [Level; 6] =
        [Level::Error, Level::Warning, Level::Notice, Level::Info, Level::Debug, Level::Trace];

    /// The name used in filters.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Level::Error => "error",
            Level::Warning => "warning",
            Level::Notice => "notice",
            Level::Info => "info",
            Level::Debug => "debug",
            Level::Trace => "trace",
        }
    }

    fn parse(name: &str) -> Result<Level, FilterError> {
        let name = if name.eq_ignore_ascii_case("warn") { "warning" } else { name };
        let level = Level::ALL.into_iter().find(|level| level.name().eq_ignore_ascii_case(name));
        level.ok_or(FilterError::Level)
    }
}

/// The subsystem that a debug event belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// File operations on a mount, and requests to the server.
    Request,
    /// Cluster locks and their revocation.
    Lock,
    /// Client transactions, journal writes and server commits.
    Transaction,
    /// Quorum slots, elections and takeover.
    Election,
    /// A mount's session with the leader.
    Session,
    /// Block I/O of the core.
    Disk,
    /// TCP connections.
    Net,
}

const TOPICS: usize = Topic::ALL.len();

impl Topic {
    /// All topics.
    pub const ALL: [Topic; 7] = [
        Topic::Request,
        Topic::Lock,
        Topic::Transaction,
        Topic::Election,
        Topic::Session,
        Topic::Disk,
        Topic::Net,
    ];

    /// The name used in filters and log lines.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Topic::Request => "request",
            Topic::Lock => "lock",
            Topic::Transaction => "transaction",
            Topic::Election => "election",
            Topic::Session => "session",
            Topic::Disk => "disk",
            Topic::Net => "net",
        }
    }

    /// The topic of this name.
    #[must_use]
    pub fn parse(name: &str) -> Option<Topic> {
        Topic::ALL.into_iter().find(|topic| topic.name() == name)
    }
}

/// The least severe level that is logged: in general, and for each topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Filter {
    general: Level,
    topics: [Level; TOPICS],
}

impl Default for Filter {
    fn default() -> Filter {
        Filter::new(Level::Notice)
    }
}

impl Filter {
    /// A filter with one level for everything.
    #[must_use]
    pub const fn new(level: Level) -> Filter {
        Filter { general: level, topics: [level; TOPICS] }
    }

    /// The level for messages without a topic, which include all messages for operators.
    #[must_use]
    pub fn general(&self) -> Level {
        self.general
    }

    /// Whether an event of this topic and level passes.
    #[must_use]
    pub fn allows(&self, topic: Topic, level: Level) -> bool {
        level <= self.topics[topic as usize]
    }

    /// Whether debug events of any topic pass.
    #[must_use]
    pub fn has_debug(&self) -> bool {
        self.topics.iter().any(|level| *level >= Level::Debug)
    }

    /// This filter after the directives. A bare level replaces the whole filter, and
    /// `TOPIC=LEVEL` then changes one topic.
    #[must_use]
    pub fn with(self, directives: &Directives) -> Filter {
        let mut filter = directives.general.map_or(self, Filter::new);
        for (level, new) in filter.topics.iter_mut().zip(directives.topics) {
            *level = new.unwrap_or(*level);
        }
        filter
    }
}

impl fmt::Display for Filter {
    /// Directives that produce this filter from any other.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topics = self.topics.map(|level| (level != self.general).then_some(level));
        Directives { general: Some(self.general), topics }.fmt(f)
    }
}

/// A parsed filter expression: a change to a [`Filter`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Directives {
    general: Option<Level>,
    topics: [Option<Level>; TOPICS],
}

impl Directives {
    /// Parses an expression. Of two directives for the same topic, the last one counts.
    pub fn parse(text: &str) -> Result<Directives, FilterError> {
        Directives::default().and(text)
    }

    /// These directives followed by those of another expression.
    pub fn and(mut self, text: &str) -> Result<Directives, FilterError> {
        for directive in text.split([',', '+']).map(str::trim) {
            match directive.split_once('=') {
                None => self.general = Some(Level::parse(directive)?),
                Some((topic, level)) => {
                    let topic = Topic::parse(topic).ok_or(FilterError::Topic)?;
                    self.topics[topic as usize] = Some(Level::parse(level)?);
                }
            }
        }
        Ok(self)
    }
}

impl fmt::Display for Directives {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        if let Some(level) = self.general {
            f.write_str(level.name())?;
            separator = ",";
        }
        for (topic, level) in Topic::ALL.into_iter().zip(self.topics) {
            if let Some(level) = level {
                write!(f, "{separator}{}={}", topic.name(), level.name())?;
                separator = ",";
            }
        }
        Ok(())
    }
}

/// An invalid filter expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FilterError {
    /// Unknown or missing level.
    Level,
    /// Unknown topic.
    Topic,
}

impl fmt::Display for FilterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, names): (_, &[&str]) = match self {
            FilterError::Level => ("level", &Level::ALL.map(Level::name)),
            FilterError::Topic => ("topic", &Topic::ALL.map(Topic::name)),
        };
        write!(f, "expected LEVEL or TOPIC=LEVEL, where the {what} is one of")?;
        names.iter().try_for_each(|name| write!(f, " {name}"))
    }
}

impl core::error::Error for FilterError {}
