// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/workfile"
)

// The ids of the actions that turn the pause for games off and on.
const (
	ShareAnyway   = "share-anyway"
	PauseForGames = "pause-for-games"
)

func nameFirstPC(f Facts) string { return cmp.Or(f.Inviter, "your other PC") }

// describeSecond returns the screen of a PC that shares its GPU.
func describeSecond(f Facts) screen.Screen {
	c := f.Child.Cluster
	first := nameFirstPC(f)
	pause := button(Pause, "Pause")
	switch {
	case f.IsPaused:
		return newScreen(screen.Paused, "Paused", "This PC takes no work until you resume.", primaryButton(Resume, "Resume"))
	case !c.IsReachable:
		return newScreen(screen.Waiting, "Waiting for "+first,
			"This PC connects by itself while ComfyUI runs there. Pair again only if distorch was removed there.", pause)
	case c.Self == nil:
		return newScreen(screen.Starting, "Paired with "+first, "Starting distorch. "+measuringText, pause)
	case c.Self.CannotHelp:
		return newScreen(screen.Failed, "This PC cannot help yet", "It is paired with "+first+".",
			primaryButton(Retry, "Restart distorch"), pause)
	case c.Self.AutoPause != "":
		cause := c.Self.AutoPause
		if c.Self.IsPausedForGame {
			cause = "a game runs or another program keeps its GPU busy"
		}
		return offerSharingAnyway(newScreen(screen.Paused, "Paused automatically",
			"This PC takes no work while "+cause+". It resumes by itself two minutes later.", pause), f)
	}
	text := "Press Run on " + first + ". Keep ComfyUI running on this PC."
	if f.IsPage {
		text = "Press Run on " + first + ". You can close this page, but keep the program running."
	}
	return offerSharingAnyway(addWork(newScreen(screen.Ready, "Sharing with "+first, text, pause), f), f)
}

// offerSharingAnyway adds the button that overrides a pause for a game, or the button that ends the override.
func offerSharingAnyway(s screen.Screen, f Facts) screen.Screen {
	isYielding := func(d workfile.Device) bool { return d.Activity == workfile.Yielding }
	if f.Owner.IgnoresGames {
		s.Text += " Games do not pause sharing, and may run slower."
		s.Actions = append(s.Actions, button(PauseForGames, "Pause for games again"))
	} else if f.Child.Cluster.Self.IsPausedForGame || slices.ContainsFunc(f.Owner.Work.Devices, isYielding) {
		s.Actions = slices.Insert(s.Actions, 0, primaryButton(ShareAnyway, "Share anyway"))
	}
	return s
}

// addWork adds what each GPU does, and the progress of a copy.
func addWork(s screen.Screen, f Facts) screen.Screen {
	work := f.Owner.Work
	for _, d := range work.Devices {
		s.Devices = append(s.Devices, describeDevice(d, work.Copy.Model != "", nameFirstPC(f)))
	}
	if c := work.Copy; c.Model != "" {
		s.Progress = &screen.Progress{Done: c.CopiedBytes, Total: c.TotalBytes, Text: "Copying " + c.Model}
		if c.TotalBytes > 0 {
			s.Progress.Text += ": " + formatBytes(c.CopiedBytes) + " of " + formatBytes(c.TotalBytes)
		}
		if c.SecondsLeft > 0 {
			s.Progress.Text += ", " + formatSeconds(c.SecondsLeft) + " left"
		}
	}
	return s
}

func describeDevice(d workfile.Device, isCopying bool, first string) screen.Device {
	switch {
	case d.Activity == workfile.Yielding:
		return screen.Device{Name: d.Name, Activity: "Paused while another program uses it"}
	case d.Activity == workfile.Computing:
		return screen.Device{Name: d.Name, Activity: "Computing for " + first, IsBusy: true}
	case d.Activity == workfile.Loading:
		return screen.Device{Name: d.Name, Activity: "Loading a model for " + first, IsBusy: true}
	case d.Activity == workfile.Measuring:
		return screen.Device{Name: d.Name, Activity: "Measuring its speed", IsBusy: true}
	case isCopying:
		return screen.Device{Name: d.Name, Activity: "Waiting for the copy of a model"}
	case d.Activity == workfile.Holding:
		return screen.Device{Name: d.Name, Activity: "Idle, with a model loaded"}
	}
	return screen.Device{Name: d.Name, Activity: "Idle"}
}

// formatSeconds rounds a remaining time, which is only an estimate.
func formatSeconds(seconds int64) string {
	minutes := (seconds + 30) / 60
	switch {
	case seconds < 90:
		return fmt.Sprintf("%d s", seconds)
	case minutes < 90:
		return fmt.Sprintf("%d min", minutes)
	}
	return fmt.Sprintf("%d h %d min", minutes/60, minutes%60)
}
