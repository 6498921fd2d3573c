// A headline number. Tiles go into an element with the class "tiles".
import type { ReactNode } from "react";
import { Link } from "@/router";
import type { Tone } from "@/status";
import { Status } from "@/ui";
import "./shared.css";

interface TileProps {
  label: string;
  value: ReactNode;
  tone: Tone;
  note: string;
  to?: string;
}

export function Tile({ label, value, tone, note, to }: TileProps) {
  const content = (
    <>
      <span className="muted">{label}</span>
      <strong>{value}</strong>
      <Status tone={tone}>{note}</Status>
    </>
  );
  return to ? (
    <Link to={to} className="card tile">
      {content}
    </Link>
  ) : (
    <div className="card tile">{content}</div>
  );
}
