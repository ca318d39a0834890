# shellcheck shell=bash
# `./dev package`.

package() { # [--test]
  case ${1:-} in
    '') ;;
    --test) need_root ;;
    *) die "usage: ./dev package [--test]" ;;
  esac
  render_book
  build_release
  cargo build --locked --release -p brickyard-drmaa
  need_packages dpkg-shlibdeps:dpkg-dev rpmbuild:rpm
  local package rpm
  package=$(dist/debian/build "$binary" "$cache/packages" "$book")
  rpm=$(dist/rpm/build "$binary" "$cache/packages" "$book")
  if [ $# -gt 0 ]; then
    need_packages_without_services lintian:lintian
    need_debian_root
    say "checking it against Debian's policy"
    lintian --fail-on error,warning "$package"
    say "installing it under systemd"
    tests/package/run "$package" "$tools/debian-root"
  fi
  printf '%s\n' "$rpm" "$package"
}
