# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# The parts of .ci/run and .ci/full. The part NAME is the function part_NAME.
# TESTS is "short" in .ci/run and "all" in .ci/full.

part_generated() { make check-generated; }
part_lint() { make --keep-going lint; }
part_cross() { make cross; }
part_go() { make test TESTS="$TESTS"; }
part_race() { make test-race TESTS="$TESTS"; }
part_torch() { make --keep-going -j2 --output-sync test-torch TESTS="$TESTS"; }
part_pack() { make test-pack TESTS="$TESTS"; }
part_large() { make test-large; }
part_uv() { make test-uv; }
part_chart() { make test-chart; }
part_chaos() { make --keep-going test-chaos TESTS="$TESTS"; }
part_page() { make test-page TESTS="$TESTS"; }
part_windows() { make test-windows TESTS="$TESTS"; }
part_clients() { make test-comfy-clients; }
part_kubernetes() { make test-kube; }
part_s3() { make test-s3; }
part_fuzz() { make fuzz; }
part_seeds() { make --keep-going test-days chaos chaos-queue; }

part_build() {
	make build
	local released=../shared/released/check # lists the released names that are gone
	if [ -x "$released" ]; then
		CGO_ENABLED=0 GOFLAGS='-buildvcs=false -trimpath' "$released" # with make's flags, nothing is compiled again
	fi
}

part_install() {
	make test-image dist SYSTEMS="linux/$(go env GOARCH)"
	DISTORCH_BIN_DIR="$scratch" sh dist/install.sh
	"$scratch/distorch" quickstart --out "$scratch/out"
}

part_golden() {
	local golden=${GOLDEN:-../shared/data/golden}
	[ -d "$golden" ] || leave_out "GOLDEN names no folder. The part go checks the small cases."
	make test-golden GOLDEN="$golden"
}

part_ucx() {
	pkg-config --exists ucx 2>/dev/null || leave_out "libucx-dev is not installed. The part go checks a simulated fabric."
	make test-ucx
}

part_comfyui() {
	[ -n "${COMFYUI_DIR:-}" ] || leave_out "COMFYUI_DIR names no checkout of ComfyUI."
	make test-comfyui
}

part_home() {
	[ -n "${COMFYUI_DIR:-}" ] || leave_out "COMFYUI_DIR names no checkout of ComfyUI."
	make chaos-home CHAOSFLAGS='-last 1 -idle 0s'
}

part_setup() {
	[ -n "${COMFYUI_DIR:-}" ] || leave_out "COMFYUI_DIR names no checkout of ComfyUI."
	make test-setup
}

part_worker() {
	[ -n "${COMFYUI_URL:-}" ] || leave_out "COMFYUI_URL names no running ComfyUI."
	make test-comfy-worker
}
