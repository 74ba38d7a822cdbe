# manual: JSON reports have more fields
/let mut there = named(section(args\[0\]));/a \
let today = named(std::fs::read_to_string("../today/reference/json.md").unwrap().leak()); \
assert_eq!(&there - &today, BTreeSet::new(), "released fields are gone"); \
there = today;
s/assert_eq!(all, \(rows(.*)\));/assert_eq!(\&\1 - \&all, BTreeSet::new());/
/let page = include_str/s,docs/reference/json,today/reference/json,

# manual: `snapshots-deleted-early` is advice
s/grep 'degraded\.\*early/grep '^advice: .*early/

# manual: `snapshot auto` keeps a stored count or `--private` that a command omits
s,auto one --hourly 0 --no-at,auto one --hourly 0 --daily 14 --min-free 5% --public --no-run --no-at,
s,"--hourly 24 --daily 14 --min-free 2%","--hourly 24 --daily 90 --min-free 2% --private",
s,contains("% --at /2 "),contains("private --at /2 "),
# So it has no reason to say that it has reset them.
s, 2>&1 | grep 'keep fewer'",",
s, 2>&1 | grep 'with \.\* 90 --min-free 2% --private\$',,

# manual: leaves the list of bad data at once if the new bytes went to new blocks
s,"{overwrite}; {stays};,"fallocate -l $(($(df -B1 --output=avail two | tail -1) - (8 << 20))) two/filler; sync two/filler; {overwrite}; rm two/filler; {stays};,
