// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

// The ids of the actions that repair a fault.
const (
	RestoreBackup = "restore-backup"
	ResetDatabase = "reset-database"
	SetUpAgain    = "set-up-again"
)

// WrongClock holds two dates that contradict each other, formatted for the screen.
type WrongClock struct {
	Today    string // by this PC's clock
	SetupDay string // by the first PC's clock, when it issued a certificate
}

// Damage describes a database that cannot be read.
type Damage struct {
	Folder     string // the data directory
	BackupTime string // of the newest intact backup, formatted for the screen; empty if there is none
}

// hasFault reports whether describeFault applies.
func hasFault(c Child) bool { return c.Damage != nil || c.WrongClock != nil || c.IsUnresponsive }

func describeFault(f Facts) screen.Screen {
	switch {
	case f.Child.WrongClock != nil: // A restore needs valid certificates.
		return describeWrongClock(f)
	case f.Child.Damage != nil:
		return describeDamage(*f.Child.Damage)
	}
	return newScreen(screen.Starting, "distorch does not answer",
		"It restarts by itself if this lasts. ComfyUI works as usual meanwhile.",
		primaryButton(Retry, "Restart distorch"))
}

func describeWrongClock(f Facts) screen.Screen {
	clock := f.Child.WrongClock
	s := newScreen(screen.Failed, "Check this PC's date", "distorch continues by itself when the date is right.")
	what := fmt.Sprintf("This PC's date is %s, but distorch was set up here on %s.", clock.Today, clock.SetupDay)
	fix := "Open this PC's date and time settings, and let it set the time automatically. "
	if f.Role == First {
		fix += `If the date is right, it was wrong during the setup. Then click "Set up again".`
		s.Actions = append(s.Actions, button(SetUpAgain, "Set up again"))
	} else {
		first := cmp.Or(f.Inviter, "your other PC")
		what = fmt.Sprintf("This PC's date is %s, but distorch was set up on %s by the clock of %s.",
			clock.Today, clock.SetupDay, first)
		fix += "If the date is right here, correct it on " + first + `, and click "Pair again".`
	}
	s.Problems = []screen.Problem{{Severity: screen.Error, What: what, Fix: fix}}
	return s
}

func describeDamage(damage Damage) screen.Screen {
	const resetLabel = "Start with an empty database"
	text := "A power cut or a disk fault can cause this. Your models, workflows and images are not affected. " +
		"The damaged database is kept in a subfolder of " + damage.Folder + "."
	s := newScreen(screen.Failed, "distorch's database is damaged", text)
	problem := screen.Problem{
		Severity: screen.Error,
		What:     "There is no intact backup.",
		Fix:      `Click "` + resetLabel + `". Then pair your other PCs again.`,
	}
	s.Actions = []screen.Action{primaryButton(ResetDatabase, resetLabel)}
	if damage.BackupTime != "" {
		problem.What = "The newest backup is from " + damage.BackupTime + "."
		problem.Fix = `Click "Restore the backup". Only a PC that you added after that time must be paired again. Tokens that you made yourself are suspended until you resume them.`
		s.Actions = []screen.Action{
			primaryButton(RestoreBackup, "Restore the backup"),
			button(ResetDatabase, resetLabel),
		}
	}
	s.Problems = []screen.Problem{problem}
	return s
}

// numberedName matches the name that pairing gives to a PC whose host name is taken.
var numberedName = regexp.MustCompile(`^(.+)-[2-9]$`)

// findSuccessor returns the name of a running PC that may be an absent PC after a reinstallation, or "".
func findSuccessor(f Facts, absent string) string {
	others := f.Child.Cluster.Others
	for _, n := range others {
		match := numberedName.FindStringSubmatch(n.Name)
		if match == nil || n.IsAbsent && n.Name != f.Joining {
			continue
		}
		hostName := match[1]
		isHostNameListed := slices.ContainsFunc(others, func(other Node) bool { return other.Name == hostName })
		earlier := numberedName.FindStringSubmatch(absent)
		if absent == hostName || isHostNameListed && earlier != nil && earlier[1] == hostName && absent < n.Name {
			return n.Name
		}
	}
	return ""
}

// explainAbsences adds the likely causes and remedies for the PCs that the first PC lists as not connected.
func explainAbsences(s screen.Screen, f Facts) screen.Screen {
	isPCMissing := false
	for _, n := range f.Child.Cluster.Others {
		if !n.IsAbsent || n.Name == f.Joining {
			continue
		}
		successor := findSuccessor(f, n.Name)
		if successor == "" {
			isPCMissing = true
			continue
		}
		addWarning(&s, n.Name+" is not connected, and "+successor+" has the same computer name.",
			"If you have reinstalled that PC, "+n.Name+` is its old entry. Then click "Remove `+n.Name+`".`)
		for i, action := range s.Actions {
			if action.ID == RemovePC+":"+n.Name {
				s.Actions[i].Style = screen.Primary
			}
		}
	}
	if ports := f.Child.ReplacedPorts; isPCMissing && len(ports) > 0 {
		list := strings.ReplaceAll(strings.Trim(fmt.Sprint(ports), "[]"), " ", ", ")
		addWarning(&s, "Another program had taken a port, so distorch now uses these TCP ports: "+list+".",
			"If this PC's firewall allows only certain ports, allow these. "+
				"If a running PC still does not connect, pair it again.")
	}
	return s
}
