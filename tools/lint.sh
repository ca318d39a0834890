# shellcheck shell=bash
# `./dev lint`.

# eslint and the type checker, on a copy of the dashboard's script beside their packages.
lint_dashboard() (
  command -v npm >/dev/null || die "the lints of the dashboard need Node.js 26 or newer, with npm"
  mkdir -p "$tools/web"
  cmp -s dashboard/lint/package.json "$tools/web/installed.json" || rm -f "$tools/web/installed.json"
  cp dashboard/lint/* dashboard/assets/dashboard.js "$tools/web"
  cd "$tools/web"
  if [ ! -e installed.json ]; then
    npm install --loglevel=error --engine-strict --ignore-scripts --no-audit --no-fund
    cp package.json installed.json
  fi
  node_modules/.bin/eslint dashboard.js eslint.config.cjs
  node_modules/.bin/tsc
)

features_of() { # cargo's selection of packages
  cargo tree --locked --prefix none --format '{p} {f}' "$@" | sed -e '/^brickyard/d' -e '/^$/d' -e 's/ (\*)$//' | sort -u
}

lint_features() {
  diff <(features_of --workspace) <(features_of -p brickyard-features) ||
    die "add the dependencies or features above to .cargo/features/Cargo.toml"
}

lint() {
  need_build
  say "format, lints, documentation"
  cargo fmt --all --check
  lint_features
  need_python ruff tests/clients/lint.txt
  "$tools/ruff/bin/ruff" check --no-cache benches tests/{clients,schedulers,stock}
  "$tools/ruff/bin/ruff" format --no-cache --check benches tests/{clients,schedulers,stock}
  need_python mypy benches/mypy.txt
  "$tools/mypy/bin/mypy" --strict --ignore-missing-imports --cache-dir=/dev/null benches/src/scheduler/short_jobs/driver.py \
    tests/schedulers/systemctl.py
  need_packages shellcheck:shellcheck
  shellcheck --external-sources --check-sourced --severity=warning dev .ci/run tools/run-test
  shellcheck guest/build-* guest/small/initrd/init guest/small/root/etc/{agent,boot,lease,acpi/*/*} control/scheduler/src/master/join.sh \
    guest/bare/{etc/boot,usr/bin/*} nodes/src/image/*.sh \
    dist/{stage,check-symbols,rpm/build} dist/debian/{build,postinst,prerm,postrm} dist/systemd/brickyard-generator tests/package/* tests/clients/with_torchx.sh .cargo/rustc-wrapper \
    tests/schedulers/{brickyard,grid-engine,sandbox,site,slurm,unpack,tables/*/prelude.sh,tables/*/*/*.sh}
  lint_dashboard
  docs
  cargo clippy --locked --workspace --all-targets -- -D warnings
  # The tests turn on features that a release lacks.
  cargo check --locked -p brickyard -p brickyard-drmaa
  RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" cargo doc --locked --workspace --no-deps --document-private-items
}
