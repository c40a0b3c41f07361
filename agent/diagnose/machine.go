// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"cmp"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/model/tensor"
)

const (
	// minRAM is the free memory that an agent needs in addition to weights.
	minRAM = 2 * tensor.GB
	// Below lowDisk, the cluster's state, calibrations and logs may run out of disk space. Below
	// minDisk, they will.
	lowDisk, minDisk = tensor.GB, 100 * tensor.MB
	// expiryWarning is how long before a certificate expires the warning starts.
	expiryWarning = 30 * 24 * time.Hour
)

// earliestTime returns a time before any build of this program. A clock that is earlier was never set.
func earliestTime() time.Time { return time.Date(2025, 1, 1, 0, 0, 0, 0, time.UTC) }

// memory checks the RAM against agent.memory and the agent's minimum.
func memory(f Facts) []Finding {
	r := f.RAM
	out := Finding{Severity: OK, Check: CheckMemory, Text: fmt.Sprintf("%s, %s free", bytesize.Memory(r.Total), bytesize.Memory(r.Available))}
	if r.Asked > 0 {
		out.Text += "; agent.memory " + bytesize.Memory(r.Asked)
	}
	switch {
	case r.Error != "":
		out.Severity, out.Text, out.Mend = Warning, r.Error, "agent.memory: 8GB, or what the machine has to spare"
	case r.Asked > r.Total:
		out.Severity, out.Mend = Broken, "agent.memory: "+configSize(r.Available/10*9)
	case r.Uncommittable > r.Total/10:
		out.Text += "; another " + bytesize.Memory(r.Uncommittable) + " is free but exceeds Windows' commit limit"
		out.Severity, out.Mend = Warning, "enlarge the page file (SystemPropertiesPerformance, Advanced, Virtual memory), or free space on its disk"
	case r.Running: // Available already excludes the agent's memory
	case r.Asked > r.Available:
		out.Severity, out.Mend = Warning, "agent.memory: "+configSize(r.Available/10*9)+", or stop the programs that use the rest"
	case r.Available < minRAM:
		out.Severity, out.Mend = Warning, "stop the programs that use the rest; `"+listLargestProcesses(f.System())+"` lists them"
		if f.Container != "" {
			out.Mend = "raise the container's memory limit"
		}
	}
	return []Finding{out}
}

// configSize formats a size as the configuration spells it, without a space.
func configSize(b tensor.Bytes) string {
	return strings.ReplaceAll(b.String(), " ", "")
}

// models checks the model folders, and lists the files that were skipped.
func models(f Facts) []Finding {
	if len(f.Folders) == 0 && f.RAM.Running && f.Address == "" { // an agent is running, but only its port is known
		return []Finding{{Severity: Note, Check: CheckModels, Text: "no model folder was passed to this command; the agent that runs here may have some", Mend: "distorch doctor " + Quote(f.System(), f.Node) + ", which asks the agent"}}
	}
	if len(f.Folders) == 0 {
		return []Finding{{Severity: Note, Check: CheckModels, Text: "models.dirs names no folder: this node copies what it needs from nodes that have it", Mend: "distorch agent --models DIR, if it has files of its own"}}
	}
	var out []Finding
	for _, d := range f.Folders {
		out = append(out, folder(f.System(), d))
		others, left := []string{}, d.Left
		for _, s := range d.Skipped {
			switch {
			case s.Other:
				others = append(others, s.Path[strings.LastIndexAny(s.Path, `/\`)+1:])
			case s.Growing:
				out = append(out, Finding{Severity: Note, Check: CheckModels, Subject: s.Path, Text: s.Reason})
			default:
				out = append(out, Finding{Severity: Note, Check: CheckModels, Subject: s.Path, Text: "not used: " + s.Reason})
			}
		}
		if len(others) > 0 { // they are sorted last, so the unlisted files are of another kind too
			out = append(out, Finding{Severity: Note, Check: CheckModels, Subject: d.Path, Text: noModels(others, left)})
			left = 0
		}
		if left > 0 {
			out = append(out, Finding{Severity: Note, Check: CheckModels, Subject: d.Path, Text: plural(left, "more file") + " not used"})
		}
		for _, path := range d.Absent {
			out = append(out, Finding{Severity: Note, Check: CheckModels, Subject: path, Text: "not there, though extra_model_paths.yaml names it"})
		}
	}
	return out
}

// folder checks that one model folder exists, is readable and has checkpoints.
func folder(system string, d Folder) Finding {
	key, fix := "models.dirs", makeFolder(system, d.Path)+", or correct models.dirs"
	if d.ComfyUI {
		key, fix = "models.comfyui", "correct models.comfyui (--comfyui)"
	} else if strings.HasPrefix(d.Path, "~") { // mkdir would create a folder that is literally named ~
		fix = "correct models.dirs"
	}
	one := Finding{Severity: OK, Check: CheckModels, Subject: d.Path, Text: plural(d.Checkpoints, "checkpoint")}
	switch {
	case d.Missing:
		one.Severity, one.Text, one.Mend = Broken, "does not exist", fix
	case d.Denied:
		one.Severity, one.Text, one.Mend = Broken, "this user may not read it", grantRead(system, d.Path)
	case d.Error != "":
		one.Severity, one.Text, one.Mend = Broken, d.Error, "correct "+key
	case d.Checkpoints == 0:
		one.Severity, one.Text = Note, "no checkpoint that this build runs; this node copies what it needs from nodes that have it"
	}
	return one
}

// maxNamed limits the file names that noModels lists.
const maxNamed = 3

// noModels returns one line for all files that are not diffusion models. left is the number of such
// files beyond names.
func noModels(names []string, left int) string {
	n := len(names) + left
	text := fmt.Sprintf("%d files are not diffusion models that this build runs: ", n)
	if n == 1 {
		text = "1 file is not a diffusion model that this build runs: "
	}
	text += strings.Join(names[:min(len(names), maxNamed)], ", ")
	if n > maxNamed {
		text += fmt.Sprintf(" and %d more", n-min(len(names), maxNamed))
	}
	return text
}

func plural(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// disk checks the free space for the data directory.
func disk(f Facts) []Finding {
	d := f.Data
	out := Finding{Severity: OK, Check: CheckDisk, Subject: d.Path, Text: fmt.Sprintf("%v free of %v", d.Free, d.Total)}
	switch {
	case d.Path == "":
		return nil
	case d.Error != "":
		out.Severity, out.Text, out.Mend = Warning, d.Error, "--data-dir DIR: a folder that this user may write"
	case d.Total == 0:
		return nil // the system does not report the size
	case d.Free < minDisk:
		out.Severity, out.Mend = Broken, "free some space, or --data-dir DIR on another disk"
	case d.Free < lowDisk:
		out.Severity, out.Mend = Warning, "free some space, or --data-dir DIR on another disk"
	}
	return []Finding{out}
}

// clock checks the current time against the certificate's validity period.
func clock(f Facts) []Finding {
	c := f.Certificate
	out := Finding{Severity: OK, Check: CheckClock, Text: f.Time.UTC().Format(time.RFC3339)}
	if !c.Until.IsZero() {
		out.Text += "; certificate until " + c.Until.UTC().Format(time.DateOnly)
	}
	switch {
	case f.Time.IsZero():
		return nil
	case f.Time.Before(earliestTime()):
		out.Severity, out.Text, out.Mend = Broken, fmt.Sprintf("the clock says %s: it was never set", f.Time.UTC().Format(time.RFC3339)), setClock(f.System())
	case !c.From.IsZero() && f.Time.Before(c.From):
		out.Severity, out.Text, out.Mend = Broken, fmt.Sprintf("the clock says %s, before this node's certificate begins (%s)", f.Time.UTC().Format(time.RFC3339), c.From.UTC().Format(time.RFC3339)), setClock(f.System())
	case !c.Until.IsZero() && f.Time.After(c.Until):
		out.Severity, out.Text, out.Mend = Broken, "this node's certificate expired on "+c.Until.UTC().Format(time.DateOnly), rejoin(f)
	case !c.Until.IsZero() && f.Time.After(c.Until.Add(-expiryWarning)):
		out.Severity, out.Mend = Warning, rejoin(f)
	}
	return []Finding{out}
}

// rejoin returns the steps by which a node gets a new certificate for its existing key.
func rejoin(f Facts) string {
	return "on the coordinator's machine: restart it; elsewhere: " + remove(f.System(), cmp.Or(f.Data.Path, "DATA_DIR")+f.slash()+"node.crt") +
		", then distorch agent --join-file FILE with a token of `distorch token create`; if the clock is wrong: " + setClock(f.System())
}

// checkSleep reports the sleep timeout, because the cluster cannot wake a PC.
func checkSleep(f Facts) []Finding {
	if f.SleepSeconds <= 0 {
		return nil
	}
	return []Finding{{
		Severity: Note, Check: CheckSleep, Text: "this PC sleeps after " + plural(max(1, int(f.SleepSeconds/60)), "minute") + " without input or work, and cannot help until it is woken",
		Mend: "to keep it available: powercfg /change standby-timeout-ac 0",
	}}
}

// ports returns one finding for each peer that this node dialled.
func ports(f Facts) []Finding {
	var out []Finding
	for _, p := range f.Peers {
		out = append(out, reach(f.Node, f.Address, p))
	}
	return out
}

// DialSubject returns the Subject of the CheckPort finding about a connection between two nodes.
func DialSubject(from, to string) string { return from + " to " + to }

// reach returns the finding for one dial of p. from and address are the dialling node's name and address.
func reach(from, address string, p Peer) Finding {
	out := Finding{Severity: Broken, Check: CheckPort, Subject: DialSubject(from, p.Name)}
	host, port := splitAddress(p.Address)
	switch p.Failure {
	case "":
		out.Severity, out.Text = OK, fmt.Sprintf("%s answers in %s", p.Address, p.RoundTrip.Round(100*time.Microsecond))
	case PeerRefused:
		out.Text, out.Mend = "nothing listens at "+p.Address, fmt.Sprintf("start the agent of %s, or give the address where it is reached: distorch agent --listen IP:%s", p.Name, port)
	case PeerSilent:
		out.Text, out.Mend = p.Address+" does not answer", "check that "+p.Name+" is on, awake and connected, then run `distorch doctor` there"
	case PeerNoRoute:
		out.Text, out.Mend = "there is no route to "+p.Address, "check that "+p.Name+" is on and in the same network, then run `distorch doctor` there"
	case PeerNoName:
		out.Text, out.Mend = "the name "+host+" is not known here", fmt.Sprintf("on %s: distorch agent --advertise IP:%s", p.Name, port)
	case PeerIdentity:
		out.Text, out.Mend = fmt.Sprintf("a different node or program answers at %s: %s", p.Address, p.Error), "give each agent an address of its own; its clock: "+setClock(p.System)
	default:
		out.Text, out.Mend = fmt.Sprintf("%s: %s", p.Address, cmp.Or(p.Error, "no answer")), "look at the log of the agent on "+p.Name
	}
	if own, _, err := net.SplitHostPort(address); p.Failure != "" && loopback(host) && (err != nil || !loopback(own)) {
		out.Text += "; that address is only reachable from its own machine"
		out.Mend = fmt.Sprintf("on %s: distorch agent --listen IP:%s with its address in your network", p.Name, port)
	}
	return out
}

func loopback(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || ip != nil && ip.IsLoopback()
}
