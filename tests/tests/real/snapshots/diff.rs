//! The changes between two snapshots.

use super::site;
use crate::cli::json::compare;
use outrider_cluster::needs::Need;

#[test]
fn diff_lists_changes_of_names_data_and_attributes_and_nothing_else() {
    let Some(site) = site() else { return };
    site.sh("cd one; mkdir -p tree/sub; for f in b c d e tree/sub/f; do echo old >$f; done
        ln b dir/link; ln tree/sub/f dir/f; $O snapshot create . s
        cat dir/a e >/dev/null; $O clone dir/a copy; mv tree moved; rm c; chmod 600 d; mv d d2
        touch -r b ../time; echo new 1<>b; touch -r ../time b; $O snapshot create . t");
    assert_eq!(
        site.sh("$O snapshot diff two s t"),
        "M /\nM /b\n- /c\n+ /copy\nR /d -> /d2\nM /d2\nM /dir/link\nR /tree/ -> /moved/\n"
    );
    assert_eq!(
        site.sh(r"$O snapshot diff volume s t -0 | tr '\0' ' '"),
        "./ ./b ./copy ./d2 ./dir/f ./dir/link ./moved/ ./moved/sub/ ./moved/sub/f "
    );
    assert_eq!(site.sh("$O snapshot diff one t t"), "");
    site.fails("$O snapshot diff one s u", "no snapshot \"u\"");
    let volume = site.finish();
    let back = compare(&["snapshot", "diff"], &volume.device(), &["t", "s"]);
    assert_eq!([&back["changes"][2]["change"], &back["changes"][2]["path"]], ["added", "/c"]);
}

#[test]
fn diff_of_a_deep_tree_does_not_keep_its_paths_in_memory() {
    let Some(site) = site() else { return };
    // The 2,500 paths have 800 MB.
    site.sh("$O snapshot create one s; cd one
        perl -e 'my $name = q(d) x 255; for (1..2500) { mkdir $name and chdir $name or die $! }'
        $O snapshot create . t");

    for (option, first) in [("", "M /"), ("--json", "{\"c"), ("-0", "./\0")] {
        let diff = format!("prlimit --data=400000000 $O snapshot diff volume s t {option}");
        assert_eq!(site.sh(&format!("{diff} | head -c 3")), first);
    }
    site.finish();
}

#[test]
fn rsync_of_the_manual_keeps_a_copy_equal() {
    let Some(site) = site().filter(|_| Need::Python.is_met()) else { return };
    let script = concat!(tests_dir!(), "/scripts/snapshot_diff.py");
    site.sh(&format!("OUTRIDER=$O python3 -B '{script}' model one copy 1 8"));
    site.finish();
}
