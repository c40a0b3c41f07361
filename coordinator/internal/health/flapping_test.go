// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package health

import (
	"testing"
	"time"
)

// flap takes node a down and up repeatedly. It returns how often the node was usable before it
// failed again, and the hold after the last outage.
func flap(outages int, up, down time.Duration, fault func(n int) (during, after Cluster)) (usable int, hold time.Duration) {
	d, now := New(), time.Unix(1e9, 0)
	_, healthy := fault(0)
	d.Step(now, healthy)
	for n := 1; n <= outages; n++ {
		if now = now.Add(up); d.Flapping(now)["a"] == 0 {
			usable++
		}
		during, after := fault(n)
		d.Step(now, during)
		now = now.Add(down)
		d.Step(now, after)
	}
	return usable, d.Flapping(now)["a"]
}

func TestFlapping(t *testing.T) {
	node := func(n int) map[string]string { return map[string]string{"a": string(rune('0' + n))} }
	faults := map[string]func(n int) (during, after Cluster){
		"killed":    func(n int) (Cluster, Cluster) { return Cluster{}, Cluster{Nodes: node(n)} },
		"restarted": func(n int) (Cluster, Cluster) { return Cluster{Nodes: node(n)}, Cluster{Nodes: node(n)} },
		"unreachable": func(int) (Cluster, Cluster) {
			return Cluster{Nodes: node(0), Records: map[Key]Record{{Node: "a"}: {Incarnation: "0"}}}, Cluster{Nodes: node(0)}
		},
		"device lost": func(int) (Cluster, Cluster) {
			return Cluster{Nodes: node(0), LostDevices: map[string]int{"a": 1}}, Cluster{Nodes: node(0)}
		},
		"load failed": func(n int) (Cluster, Cluster) {
			k := Key{"a", "d"}
			return Cluster{Nodes: node(0), Records: map[Key]Record{k: {Key: k, Kind: Load, Revision: int64(n)}}}, Cluster{Nodes: node(0)}
		},
	}
	for name, fault := range faults {
		for _, tc := range []struct {
			outages, usable int
			up, hold        time.Duration
		}{
			{outages: 2, up: 3 * time.Second, usable: 2},
			{outages: 50, up: 3 * time.Second, usable: 3, hold: 10 * time.Second},
			{outages: 50, up: 30 * time.Second, usable: 5, hold: 40 * time.Second},
			{outages: 50, up: 5 * time.Minute, usable: 50},
		} {
			if usable, hold := flap(tc.outages, tc.up, 0, fault); usable != tc.usable || hold != tc.hold {
				t.Errorf("%s %d times, up for %v: usable %d times, then held for %v; want %d and %v", name, tc.outages, tc.up, usable, hold, tc.usable, tc.hold)
			}
		}
	}
	if _, hold := flap(5, 3*time.Second, 5*time.Minute, faults["killed"]); hold != 0 {
		t.Errorf("after a long outage the node is held for %v", hold)
	}
}
