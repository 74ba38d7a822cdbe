//! The `messages!` macro, which declares each message kind completely in one entry.
//!
//! ```text
//! /// Description of the request.
//! Name = number, manner, (what: Request) -> (what: Answer);
//! ```
//!
//! A request or reply without a payload is `()`. Otherwise the parentheses contain a descriptive
//! name and a [`Content`](super::content::Content) type.

/// One end of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Party {
    /// A mount, or an admin program such as `status`.
    Client,
    /// The leader.
    Server,
}

/// The limit on outstanding requests of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Window {
    /// At most one of this kind.
    One,
    /// The limit negotiated in the greeting, shared by all kinds with this window.
    Shared,
}

/// The session properties of a request kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Manner {
    pub(super) window: Window,
    pub(super) is_of_one_term: bool,
    pub(super) is_for_guests: bool,
    pub(super) is_last: bool,
}

/// One outstanding request at a time.
pub(super) const ONE: Manner =
    Manner { window: Window::One, is_of_one_term: false, is_for_guests: false, is_last: false };

/// Several outstanding requests at a time.
pub(super) const SHARED: Manner = Manner { window: Window::Shared, ..ONE };

impl Manner {
    /// The request is valid only within the term of the leader that sends or receives it.
    pub(super) const fn of_one_term(self) -> Manner {
        Manner { is_of_one_term: true, ..self }
    }

    /// The request is also allowed on admin connections.
    pub(super) const fn for_guests(self) -> Manner {
        Manner { is_for_guests: true, ..self }
    }

    /// The request is the last of its session.
    pub(super) const fn and_last(self) -> Manner {
        Manner { is_last: true, ..self }
    }
}

/// Generates [`Kind`](super::Kind) and each party's request and reply enums from a table.
macro_rules! messages {
    ($(
        $(#[$requests_meta:meta])* $Requests:ident,
        $(#[$answers_meta:meta])* $Answers:ident, asked by $asker:ident {
            $(
                $(#[$meta:meta])*
                $name:ident = $number:literal, $manner:expr,
                ($($asked:ident: $request:ty)?) -> ($($told:ident: $answer:ty)?);
            )*
        }
    )*) => {
        /// The kind of a request. The discriminant is the wire value: 1 to 127 for client requests,
        /// 129 to 255 for server requests.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(u16)]
        pub enum Kind {
            $($( $(#[$meta])* $name = $number, )*)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: [Kind; [$($( Kind::$name ),*),*].len()] = [$($( Kind::$name ),*),*];

            /// The party that sends requests of this kind.
            #[must_use]
            pub const fn asker(self) -> Party {
                match self { $($( Kind::$name => Party::$asker, )*)* }
            }

            const fn manner(self) -> Manner {
                match self { $($( Kind::$name => $manner, )*)* }
            }

            /// The size bounds of a request's payload.
            #[must_use]
            pub const fn request_bytes(self) -> Bytes {
                match self.asker() { $( Party::$asker => $Requests::bytes(self), )* }
            }

            /// The size bounds of a reply's payload.
            #[must_use]
            pub const fn answer_bytes(self) -> Bytes {
                match self.asker() { $( Party::$asker => $Answers::bytes(self), )* }
            }

            /// The structures in requests of this kind, and in their replies.
            #[must_use]
            pub const fn records(self) -> [&'static [Structure]; 2] {
                match self.asker() {
                    $( Party::$asker => [$Requests::records(self), $Answers::records(self)], )*
                }
            }
        }

        $(
            messages! { @payloads
                $(#[$requests_meta])* $Requests {
                    $( $(#[$meta])* $name ($($asked: $request)?) )*
                }
            }
            messages! { @payloads
                $(#[$answers_meta])* $Answers {
                    $(
                        #[doc = concat!("Answers [`Kind::", stringify!($name), "`].")]
                        $name ($($told: $answer)?)
                    )*
                }
            }
        )*
    };

    (@payloads $(#[$payloads_meta:meta])* $Payloads:ident {
        $( $(#[$meta:meta])* $name:ident ($($what:ident: $content:ty)?) )*
    }) => {
        $(#[$payloads_meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $Payloads<'p> {
            $( $(#[$meta])* $name $(($content))?, )*
        }

        // `(T)` is just `T`, and empty parentheses are the unit type, so one pattern covers both.
        #[allow(unused_parens)]
        impl<'p> $Payloads<'p> {
            const fn bytes(kind: Kind) -> Bytes {
                match kind {
                    $( Kind::$name => <($($content)?) as Content<'p>>::BYTES, )*
                    _ => Bytes::NONE,
                }
            }

            const fn records(kind: Kind) -> &'static [Structure] {
                match kind {
                    $( Kind::$name => <($($content)?) as Content<'p>>::RECORDS, )*
                    _ => &[],
                }
            }
        }

        #[allow(unused_parens)]
        impl<'p> Payload<'p> for $Payloads<'p> {
            fn kind(&self) -> Kind {
                match self { $( $Payloads::$name { .. } => Kind::$name, )* }
            }

            fn parse(kind: Kind, payload: &'p [u8]) -> Result<Self, Malformed> {
                match kind {
                    $( Kind::$name => {
                        let ($($what)?) = <($($content)?) as Content<'p>>::parse(payload)?;
                        Ok($Payloads::$name $(($what))?)
                    } )*
                    _ => Err(Malformed::Kind),
                }
            }

            fn emit(&self, to: &mut Emitter<'_>) {
                match self {
                    $( $Payloads::$name $(($what))? => { $( Content::emit($what, to); )? } )*
                }
            }
        }
    };
}

pub(super) use messages;
