# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0

# Runs the parts of parts.sh. A failed part does not stop the others, and is never retried.
# Each part leaves NAME.log, NAME.time and NAME.result in the folder $results.

# shellcheck source=.ci/parts.sh
. .ci/parts.sh

scratch=$(mktemp -d)
background=()
trap 'for group in "${background[@]}"; do kill -- "-$group" 2>/dev/null; done; rm -rf "$scratch"' EXIT
trap 'exit 130' INT TERM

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
		*) echo FAILED ;;
		esac >"$results/$name.result"
	done
}

# start_parts NICENESS NAME... runs parts in order, in the background. It omits those that another call has begun.
start_parts() {
	set -m # gives them a process group of their own
	(
		set +m
		[ "$1" = 0 ] || renice -n "$1" -p "$BASHPID" >/dev/null
		for part in "${@:2}"; do
			mkdir "$scratch/begun-$part" 2>/dev/null || continue
			run_parts "$part"
		done
	) </dev/null >"$scratch/background-${#background[@]}.log" 2>&1 &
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

# summarise NAME... prints the parts' results. It fails unless each one passed.
summarise() {
	local name result detail passed=0 failed=0
	printf '\n==> results after %d s; the logs are in %s\n' "$SECONDS" "$results"
	for name in "$@"; do
		result=$(result_of "$name")
		detail=$(cat "$results/$name.time" 2>/dev/null)
		if [ "$result" = passed ]; then
			passed=$((passed + 1))
		else
			failed=$((failed + 1))
			detail+="  $(tail -n 1 "$results/$name.log" 2>/dev/null | cut -c1-160)"
		fi
		printf '%-11s %-9s %s\n' "$name" "$result" "$detail"
	done
	echo "parts: $passed passed, $failed failed"
	[ "$failed" = 0 ]
}
