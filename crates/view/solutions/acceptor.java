// An acceptor: javac acceptor.java && synod-view judge acceptor -- java Acceptor
// `synod-view judge --help` explains the lines and the rules.
import java.util.*;

class Acceptor {
    static final String SAVE = "{\"type\":\"save\",\"state\":\"%s %s %s\"}";
    static final String PROMISE = "{\"type\":\"promise\",\"ballot\":%s,\"voted\":%s,\"value\":\"%s\"}";
    static final String ACCEPTED = "{\"type\":\"accepted\",\"ballot\":%s}";
    static final String REFUSE = "{\"type\":\"refuse\",\"ballot\":%s,\"promised\":%s}";
    static String line;

    static void send(String form, Object... fields) { System.out.println(String.format(form, fields)); }
    static String text(String field) { return line.split("\"" + field + "\":\"?")[1].split("[\",}]", -1)[0]; }
    static int number(String field) { return Integer.parseInt(text(field)); }

    public static void main(String[] arguments) {
        int promised = 0, voted = 0;
        String value = "";
        for (Scanner input = new Scanner(System.in); input.hasNextLine(); ) {
            line = input.nextLine();
            String type = text("type");
            if (type.equals("start")) {
                String[] state = (text("state").isEmpty() ? "0 0 " : text("state")).split(" ", -1);
                promised = Integer.parseInt(state[0]);
                voted = Integer.parseInt(state[1]);
                value = state[2];
            } else if (type.equals("prepare")) { // with number("ballot")
                // Gap: promise and report what you have accepted, or refuse (Phase 1b).
                if (number("ballot") >= promised) {
                    promised = number("ballot");
                    send(SAVE, promised, voted, value);
                    send(PROMISE, promised, voted, value);
                } else send(REFUSE, number("ballot"), promised);
            } else if (type.equals("accept")) { // with number("ballot") and text("value")
                // Gap: accept the proposal and say accepted, or refuse (Phase 2b).
                if (number("ballot") >= promised) {
                    promised = voted = number("ballot");
                    value = text("value");
                    send(SAVE, promised, voted, value);
                    send(ACCEPTED, voted);
                } else send(REFUSE, number("ballot"), promised);
            }
            send("{\"type\":\"done\"}");
        }
    }
}
