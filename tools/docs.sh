# shellcheck shell=bash
# `./dev docs`.

book=$cache/book

render_book() {
  local page
  need_conda mdbook 0.5.2
  # mdBook leaves out a page that the summary lacks, and says nothing.
  while read -r page; do
    grep -qF "]($page)" docs/SUMMARY.md || die "add $page to docs/SUMMARY.md"
  done < <(find docs -name '*.md' ! -name SUMMARY.md -printf '%P\n')
  MDBOOK_LOG=warn "$tools/bin/mdbook" build --dest-dir "$book"
  rm -f "$book/.nojekyll"
}

# The check of the rendered pages also finds a link that leaves docs/, which works only in a checkout.
check_links() {
  need_conda lychee 0.23
  "$tools/bin/lychee" --offline --include-fragments --no-progress "$book" README.md CONTRIBUTING.md CHANGELOG.md >&2
}

docs() {
  render_book
  check_links
  echo "$book/index.html"
}
