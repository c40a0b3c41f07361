# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Runs the parts of parts.sh. A failed part does not stop the others, and is never retried.
# Each part leaves NAME.log, NAME.time and NAME.result in the folder $results.

# shellcheck source=.ci/parts.sh
. .ci/parts.sh

LEFT_OUT=77 # the exit code of a part that lacks an input
scratch=$(mktemp -d)
background=()
trap 'for group in "${background[@]}"; do kill -- "-$group" 2>/dev/null; done; rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM

# leave_out REASON ends a part that cannot run here.
leave_out() {
	echo "$1"
	exit "$LEFT_OUT"
}

# require_parts makes such a part fail instead, because the user has asked for it.
require_parts() {
	leave_out() { echo "$1" && exit 1; }
}

# run_parts NAME... runs parts in order. Do not call it in a condition, where bash ignores set -e.
run_parts() {
	local name TIMEFORMAT='%0R s (CPU: %0U s user, %0S s system)'
	mkdir -p "$results"
	for name in "$@"; do
		rm -f "$results/$name".*
		printf '\n==> %s\n' "$name"
		{ time { (set -e; "part_$name") 2>&1; }; } 2>"$results/$name.time" | tee "$results/$name.log"
		case ${PIPESTATUS[0]} in
		0) echo passed ;;
		"$LEFT_OUT") echo "left out" ;;
		*) echo FAILED ;;
		esac >"$results/$name.result"
	done
}

# start_parts NICENESS NAME... runs parts in order, in the background.
start_parts() {
	set -m # gives them a process group of their own
	(
		set +m
		[ "$1" = 0 ] || renice -n "$1" -p "$BASHPID" >/dev/null
		run_parts "${@:2}"
	) </dev/null >"$scratch/background-$2.log" 2>&1 &
	set +m
	background+=($!)
}

# finish_parts waits for the background parts and prints their output.
finish_parts() {
	wait "${background[@]}"
	background=()
	cat "$scratch"/background-*.log
}

result_of() { cat "$results/$1.result" 2>/dev/null || echo "NOT RUN"; }

# summarise NAME... prints the parts' results. It fails unless each one passed or was left out.
summarise() {
	local name result detail passed=0 failed=0 left_out=0
	printf '\n==> results after %d s; the logs are in %s\n' "$SECONDS" "$results"
	for name in "$@"; do
		result=$(result_of "$name")
		detail=$(cat "$results/$name.time" 2>/dev/null)
		case $result in
		passed) passed=$((passed + 1)) ;;
		"left out") detail=$(tail -n 1 "$results/$name.log") left_out=$((left_out + 1)) ;;
		*) failed=$((failed + 1)) ;;
		esac
		printf '%-11s %-9s %s\n' "$name" "$result" "$detail"
	done
	echo "parts: $passed passed, $failed failed, $left_out left out"
	[ "$failed" = 0 ]
}
