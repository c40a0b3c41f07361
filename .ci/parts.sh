# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# The parts of .ci/run and .ci/full. The part NAME is the function part_NAME.
# TESTS is "short" in .ci/run and "all" in .ci/full.

part_build() { make build; }
part_generated() { make check-generated; }
part_lint() { make --keep-going lint; }
part_cross() { make cross; }
part_go() { make test TESTS="$TESTS"; }
part_race() { make test-race TESTS="$TESTS"; }
part_torch() { make --keep-going -j2 --output-sync test-torch TESTS="$TESTS"; }
part_pack() { make test-pack TESTS="$TESTS" PACK='--without queues'; }
part_queues() { make test-pack TESTS="$TESTS" PACK=queues; }
part_pythons() { make test-pythons TESTS="$TESTS"; }
part_large() { make test-large; }
part_uv() { make test-uv; }
part_chart() { make test-chart; }
part_page() { make test-page TESTS="$TESTS"; }
part_windows() { make test-windows TESTS="$TESTS"; }
part_clients() { make test-comfy-clients; }
part_kubernetes() { make test-kube; }
part_s3() { make test-s3; }
part_fuzz() { make fuzz; }
part_seeds() { make --keep-going test-days chaos chaos-queue; }

# The short form omits the NVML build, which compiles most packages again, and the hardware guide, which page builds.
part_install() {
	local omitted=
	[ "$TESTS" != short ] || omitted=none
	make test-image dist TESTS="$TESTS" SYSTEMS="linux/$(go env GOARCH)" NVML_CC="$omitted" SITE="$omitted"
	DISTORCH_BIN_DIR="$scratch" sh dist/install.sh
	"$scratch/distorch" quickstart --out "$scratch/out"
}

part_chaos() {
	[ "$TESTS" = short ] || { command -v nft && command -v ssh; } >/dev/null || install_packages nftables openssh-client
	make --keep-going test-chaos TESTS="$TESTS"
}

part_golden() {
	if [ -n "${GOLDEN:-}" ]; then
		make test-golden GOLDEN="$GOLDEN"
	else
		echo "GOLDEN is not set, so only the repository's own cases are checked."
		make test-golden GOLDEN=model/arch/testdata/golden GOLDEN_CASES=.
	fi
}

part_ucx() {
	pkg-config --exists ucx 2>/dev/null || install_packages libucx-dev pkg-config
	make test-ucx
}

part_comfyui() {
	prepare_comfyui
	make chromium test-comfyui
}

part_home() {
	prepare_comfyui
	make chaos-home CHAOSFLAGS='-last 1 -idle 0s'
}

part_setup() {
	prepare_comfyui
	make --keep-going chromium test-setup test-install
}

part_household() {
	prepare_comfyui
	make chromium test-household SCENES='readme main faults'
}

part_worker() {
	if [ -n "${COMFYUI_URL:-}" ]; then
		make test-comfy-worker
	else
		prepare_comfyui
		.cache/comfyui-venv/bin/python -B comfyui/tests/real/with_comfyui.py "$COMFYUI_DIR" make test-comfy-worker
	fi
}

# prepare_comfyui installs the requirements of the checkout COMFYUI_DIR into .cache/comfyui-venv.
prepare_comfyui() {
	[ -f "${COMFYUI_DIR:-}/main.py" ] || fail "COMFYUI_DIR names no checkout of ComfyUI: set it to one"
	make provide-venv provide-comfyui-venv
	local prepare='import environment, pathlib, sys; environment.prepare(*map(pathlib.Path, sys.argv[1:]))'
	PYTHONPATH=comfyui/tests/real python3 -B -c "$prepare" "$(readlink .cache/comfyui-venv)" .cache/venv "$COMFYUI_DIR"
}

# install_packages NAME... installs Debian's packages.
# apt-get update fails if any source is unreachable, so only the installation decides.
install_packages() {
	{ [ "$(id -u)" = 0 ] && command -v apt-get; } >/dev/null || fail "install $*, or run this as root on Debian"
	apt-get update -qq || true
	DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 install -qq -y --no-install-recommends "$@"
}

# fail REASON ends a part that cannot run here.
fail() {
	echo "$1"
	exit 1
}
